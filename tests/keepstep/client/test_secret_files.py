"""Keys and login files stay out of an upload. Env files go with it, and their secrets are masked."""

from pathlib import Path

import pytest

from keepstep.client.submission.bundle import CREDENTIAL_RULE, survey_folder
from keepstep.common.secret_files import is_credential, is_env_file
from keepstep.common.secrets import SecretMask, select_secret_values


def pem(kind: str) -> bytes:
    return f"-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n".encode()


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("deploy", pem("OPENSSH PRIVATE KEY")),
        ("certs/server.pem", pem("CERTIFICATE") + pem("RSA PRIVATE KEY")),
        ("key.txt", b"\xef\xbb\xbf\r\n" + pem("PRIVATE KEY")),
        ("a.ppk", b"PuTTY-User-Key-File-3: ssh-ed25519\n"),
        ("project-1234.json", b'{\n "type": "service_account",\n "private_key": "-----BEGIN PRIVATE KEY-----\\nAAAA"}'),
        ("hf_home/token", b"hf_" + b"a" * 34 + b"\n"),
        *((path, b"") for path in (".netrc", "a/_netrc", "id_rsa", ".ssh/config", "home/.aws/credentials", ".cache/huggingface/token")),
    ],
)
def test_a_key_or_a_login_file_is_recognized(path: str, content: bytes) -> None:
    assert is_credential(path, content)


@pytest.mark.parametrize(
    ("path", "content"),
    [
        ("ca.pem", pem("CERTIFICATE")),
        ("id_rsa.pub", b"ssh-rsa AAAA"),
        ("scan.py", b'HEADER = """\n' + pem("PRIVATE KEY") + b'"""'),
        *((path, b"{}") for path in ("config.json", "data/credentials", "vocabulary/token", "netrc.py", ".env")),
    ],
)
def test_other_files_are_not_taken_for_keys(path: str, content: bytes) -> None:
    assert not is_credential(path, content)


@pytest.mark.parametrize("path", [".env", "a/b/.env.local", "prod.env", ".envrc", ".env-a", ".env~", ".env 2", "Prod.ENV", "examples/.env"])
def test_the_variants_of_an_env_file_are_recognized(path: str) -> None:
    assert is_env_file(path)


@pytest.mark.parametrize("path", [".env.example", "sample.env", ".env.local.template", "env.py", ".environment", ".env/a.py", ".env/"])
def test_templates_and_similar_names_are_not_env_files(path: str) -> None:
    assert not is_env_file(path)


def test_an_upload_names_every_key_that_it_leaves_out(tmp_path: Path) -> None:
    logins = [".git-credentials", ".netrc", ".pypirc", "id_rsa"]
    for name in (*logins, ".env", "train.py"):
        (tmp_path / name).write_text("text")
    (tmp_path / "key.pem").write_bytes(pem("PRIVATE KEY"))
    (tmp_path / ".keepstepignore").write_text("!.netrc")
    survey = survey_folder(tmp_path)
    assert [file.name for file in survey.files] == [".env", ".keepstepignore", "train.py"]
    assert survey.summary()["left_out"] == [{"rule": CREDENTIAL_RULE, "paths": [*logins, "key.pem"], "count": 5}]
    assert survey.summary()["env_files"] == [".env"]


def test_a_link_cannot_give_a_secret_file_another_name(tmp_path: Path) -> None:
    for link, target in {"login": ".netrc", "settings": "prod.env", ".env": "prod.env"}.items():
        (tmp_path / target).write_text("text")
        (tmp_path / link).symlink_to(target)
    assert [file.name for file in survey_folder(tmp_path).files] == [".env", "prod.env"]


def mask_variable(line: str) -> str:
    name, _, value = line.partition("=")
    return SecretMask(*select_secret_values([(name, value)])).text(value)


@pytest.mark.parametrize(
    "line",
    [
        "BOT_TOKEN=made-up-words-only",
        "API_KEY=made-up",
        "DB_PASS=swordfish",
        "PASSWORD_PROD=swordfish",
        "DATABASE=postgres://me:swordfish@db/runs",
        "MAGIC=Tr0ub4dor",
        "MAGIC=Summer2026!",
        "HOOK=https://chat.example/services/T000/0123456789abcdef",
        "HUB=hf_" + "aB" * 17,
    ],
)
def test_a_secret_of_an_env_file_is_masked(line: str) -> None:
    assert mask_variable(line) == "***"


@pytest.mark.parametrize(
    "line",
    [
        "EPOCHS=3",
        "DEBUG=true",
        "MAX_TOKENS=1000000",
        "TOKENIZER=bert-base-uncased",
        "MODEL=meta-llama/Llama-3.1-8B-Instruct",
        "BACKBONE=resnext101_32x8d",
        "SORT_KEY=length",
        "AUTH_MODE=offline",
        "DATA=${HOME}/imagenet21k/train",
        "TRACKER=http://mlflow.example:5000/#/runs",
        "PYTORCH_CUDA_ALLOC_CONF=max_split_size_mb:128,expandable_segments:True",
    ],
)
def test_a_setting_of_an_env_file_is_shown(line: str) -> None:
    assert mask_variable(line) == line.partition("=")[2]


def test_the_current_folder_is_not_masked_as_a_password() -> None:
    assert select_secret_values([("PWD", "/home/ada/project"), ("DB_PWD", "/open/sesame")])[0] == ["/open/sesame"]
