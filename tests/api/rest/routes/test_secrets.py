"""Secrets over HTTP and the command line: their names are shown, their values nowhere."""

import json
import logging
import stat
from pathlib import Path
from typing import Any

import pytest
from cryptography.fernet import Fernet

from keepstep.client.errors import SettingsError
from orchestrator.settings import load_server_settings, secrets_keys
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running

SECRET = "hunter2-hunter2"


def post(server: Running, path: str = "/jobs", key: str | None = None, **fields: Any) -> tuple[int, dict[str, Any]]:
    headers = {} if key is None else {"Idempotency-Key": key}
    answer = server.http.post(f"/api/v1{path}", json=server.spec(**fields), headers=headers)
    assert SECRET not in answer.text
    return answer.status_code, answer.json()


def test_a_job_shows_the_names_only(server: Running, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    status, job = post(server, secrets={"TOKEN": SECRET})
    assert (status, job["spec"]["secrets"]) == (201, {"TOKEN": None})
    assert post(server, "/jobs/plan", secrets={"TOKEN": SECRET})[0] == 200
    server.control.reconciler.once()
    for path in (f"/jobs/{job['id']}", "/jobs", f"/jobs/{job['id']}/events"):
        assert SECRET not in server.http.get(f"/api/v1{path}").text
    key = server.state_dir / "secrets.key"
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    files = [path for path in server.state_dir.rglob("*") if path.is_file()]
    assert server.state_dir / "keepstep.db" in files
    assert [path for path in files if SECRET.encode() in path.read_bytes()] == []
    assert SECRET not in caplog.text


def test_a_key_file_that_cannot_be_used_refuses_secrets_and_nothing_else(server: Running) -> None:
    (server.state_dir / "secrets.key").write_text("nonsense")
    status, problem = post(server, secrets={"TOKEN": SECRET})
    assert (status, problem["code"]) == (503, "unavailable")
    assert "secrets.key: key 1 must be 32 random bytes" in problem["detail"]
    server.submit()
    server.control.reconciler.once()


@pytest.mark.parametrize("path", ["/jobs", "/jobs/plan"])
@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"secrets": {"A": None, "B": None}}, {"secrets.A": "has no value", "secrets.B": "has no value"}),
        ({"secrets": {"A": [SECRET], "B": {"x": SECRET}}}, {"secrets.A": "must be a string", "secrets.B": "must be a string"}),
        ({"secrets": {"A": SECRET * 2000}}, {"secrets": "at most 16384"}),
        ({"secrets": {f"A{i}": SECRET for i in range(65)}}, {"secrets": "at most 64"}),
        ({"secrets": SECRET}, {"secrets": "must be a mapping"}),
        ({"secrets": {SECRET: "TOKEN"}}, {"secrets": "right form"}),
        ({"secrets": {SECRET: None}}, {"secrets": "right form"}),
        ({"secrets": {SECRET: ""}}, {"secrets": "right form"}),
        ({"secrets": {"A": ""}}, {"secrets.A": "must not be empty"}),
        ({"secrets": {"A": SECRET + "\0"}}, {"secrets.A": "NUL"}),
        (
            {"secrets": {"KEEPSTEP_TOKEN": SECRET, "RANK": SECRET}},
            {"secrets.KEEPSTEP_TOKEN": "set by KeepStep", "secrets.RANK": "remove it"},
        ),
        ({"secrets": {"A": SECRET}, "env": {"A": "x"}}, {"secrets": "A: also in env"}),
        ({"secret": {"A": SECRET}}, {"secret": "unknown field"}),
    ],
)
def test_each_bad_field_is_reported_once_without_its_value(
    server: Running, path: str, fields: dict[str, Any], expected: dict[str, str]
) -> None:
    status, problem = post(server, path, **fields)
    assert status == 422
    messages = {error["field"]: error["message"] for error in problem["errors"]}
    assert len(problem["errors"]) == len(messages)
    assert messages.keys() == expected.keys()
    assert all(text in messages[field] for field, text in expected.items())


def test_an_idempotency_key_covers_the_values_of_secrets(server: Running) -> None:
    first, again, other, less, none = (
        post(server, key="k", **fields)
        for fields in (
            {"secrets": {"A": SECRET}}, {"secrets": {"A": SECRET}}, {"secrets": {"A": "other"}},
            {"secrets": {}}, {"secrets": {"B": SECRET}},
        )
    )  # fmt: skip
    assert (first[0], again[0]) == (201, 200)
    assert first[1]["id"] == again[1]["id"]
    assert [answer[0] for answer in (other, less, none)] == [409] * 3
    assert {answer[1]["code"] for answer in (other, less, none)} == {"idempotency_key_reused"}


def test_the_command_line_takes_null_from_its_environment(server: Running, tmp_path: Path) -> None:
    path = str(job_file(tmp_path, secrets={"MY_TOKEN": None, "OTHER": SECRET}))
    for command in ("submit", "job plan"):
        unset = keepstep(*command.split(), "-f", path)
        assert unset.returncode == 2
        assert "secrets.MY_TOKEN: has no value" in unset.stderr
        assert SECRET not in unset.stdout + unset.stderr
    done = keepstep("submit", "-f", path, "-d", "--json", MY_TOKEN=SECRET + "x")
    assert done.returncode == 0, done.stderr
    job = json.loads(done.stdout)
    assert job["spec"]["secrets"] == {"MY_TOKEN": None, "OTHER": None}
    shown = keepstep("get", job["id"]).stdout
    assert "MY_TOKEN, OTHER" in shown
    assert SECRET not in done.stdout + done.stderr + shown
    values = server.control.services.jobs._secrets.decrypt_for_job(job["id"], job["spec"]["secrets"]).values
    assert values == {"MY_TOKEN": SECRET + "x", "OTHER": SECRET}


def test_what_looks_like_a_secret_in_env_is_kept_for_the_ranks_and_not_shown(server: Running) -> None:
    env = {"HF_TOKEN": SECRET, "http_proxy": f"http://me:{SECRET}@proxy:3128", "EPOCHS": "3", "URL": "http://host:80/@x"}
    status, job = post(server, env=env)
    assert (status, job["spec"]["env"]) == (201, {**env, "HF_TOKEN": None, "http_proxy": None})
    server.http.post(f"/api/v1/jobs/{job['id']}/cancel").raise_for_status()
    server.control.reconciler.once()
    again = server.http.post(f"/api/v1/jobs/{job['id']}/retry", json={}).json()
    for path in (f"/jobs/{job['id']}", f"/jobs/{again['id']}", "/jobs", f"/jobs/{job['id']}/events"):
        assert SECRET not in server.http.get(f"/api/v1{path}").text
    assert server.control.services.jobs.job(again["id"]).spec.env == env


def test_the_command_line_says_where_a_secret_belongs(server: Running, tmp_path: Path) -> None:
    path = str(job_file(tmp_path, env={"MY_TOKEN": None, "EPOCHS": "3"}))
    unset = keepstep("submit", "-f", path, "-d")
    assert (unset.returncode, unset.stderr.count("env.MY_TOKEN: has no value"), unset.stderr.count("MY_TOKEN:")) == (2, 1, 1)
    done = keepstep("submit", "-f", path, "-d", "--json", MY_TOKEN=SECRET)
    assert (done.returncode, SECRET in done.stdout + done.stderr) == (0, False)
    assert "env: move MY_TOKEN to `secrets`" in done.stderr
    assert server.control.services.jobs.job(json.loads(done.stdout)["id"]).spec.env == {"MY_TOKEN": SECRET, "EPOCHS": "3"}


@pytest.mark.parametrize("text", [f"*{SECRET}", f"!{SECRET} x", f'"{SECRET}', f"{SECRET}: {SECRET}: x", f"@{SECRET}", f"[{SECRET}"])
def test_a_yaml_error_does_not_quote_the_file(tmp_path: Path, text: str) -> None:
    path = tmp_path / "job.yaml"
    path.write_text(f"name: a\nsecrets:\n  TOKEN: {text}\n")
    done = keepstep("submit", "-f", str(path))
    assert (done.returncode, SECRET in done.stderr) == (2, False)
    assert "not valid YAML: line " in done.stderr


@pytest.mark.parametrize("text", [f"{{{SECRET}}}", f"{{{SECRET}: x}}", f"[{SECRET}]", SECRET, f"{{? {SECRET}, ? {SECRET}}}"])
def test_a_value_in_place_of_a_name_is_not_printed(server: Running, tmp_path: Path, text: str) -> None:
    path = tmp_path / "job.yaml"
    path.write_text(f"name: a\nframework: plain\ncommand: [a]\nsecrets: {text}")
    done = keepstep("submit", "-f", str(path))
    assert (done.returncode, done.stderr.startswith("error: secrets: "), SECRET in done.stderr) == (2, True, False)


def test_keys_come_from_the_setting_else_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert secrets_keys(load_server_settings(tmp_path), make=False) == ()
    made = secrets_keys(load_server_settings(tmp_path), make=True)
    assert secrets_keys(load_server_settings(tmp_path), make=True) == made == secrets_keys(load_server_settings(tmp_path), make=False)
    newer = Fernet.generate_key().decode()
    (tmp_path / "secrets.key").write_text(f"{newer}\n{made[0]}\n")
    assert secrets_keys(load_server_settings(tmp_path), make=True) == (newer, *made)
    monkeypatch.setenv("KEEPSTEP_SECRETS_KEY", f"{made[0]},{newer}")
    assert secrets_keys(load_server_settings(tmp_path), make=True) == (*made, newer)
    monkeypatch.setenv("KEEPSTEP_SECRETS_KEY", f"{made[0]},too-short")
    with pytest.raises(SettingsError, match=r"secrets_key: .*key 2 must be 32 random bytes") as error:
        load_server_settings(tmp_path)
    assert "too-short" not in str(error.value)
    monkeypatch.delenv("KEEPSTEP_SECRETS_KEY")
    (tmp_path / "secrets.key").write_text("")
    with pytest.raises(SettingsError, match=r"secrets\.key: must contain at least one key"):
        secrets_keys(load_server_settings(tmp_path), make=True)
