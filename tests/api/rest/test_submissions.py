"""A job as one form with spec and code, or as YAML. A refused one leaves nothing behind."""

import gzip
import json
import subprocess
import tarfile
import tempfile
import zipfile
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from orchestrator.jobs.model.states import JobState
from orchestrator.storage import bundles
from tests.api.archives import zip_of, zipped
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.server_state import change_job
from workers.preparation.working_dir import unpack_bundle

JOBS = "/api/v1/jobs"
SPEC = "name: a\nframework: plain\ncommand: [python, train.py, 0.10]\n"
CODE = zipped("train.py")
ALIAS_BOMB = "x0: &x0 [a, a]\n" + "".join(f"x{n + 1}: &x{n + 1} [*x{n}, *x{n}]\n" for n in range(40))


@pytest.fixture(autouse=True)
def _own_temporary_files(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("uploads")))


def files_on_disk(server: Running) -> list[Path]:
    return [*Path(tempfile.gettempdir()).iterdir(), *(server.state_dir / "storage").rglob("*")]


def post_form(server: Running, spec: str | bytes = SPEC, code: bytes = CODE, path: str = JOBS, **options: Any) -> httpx.Response:
    return server.http.post(path, files={"spec": ("job.yaml", spec), "code": ("code", code)}, **options)


def tar_header(name: str = "train.py", **fields: Any) -> bytes:
    entry = tarfile.TarInfo(name)
    for field, value in fields.items():
        setattr(entry, field, value)
    return entry.tobuf(tarfile.GNU_FORMAT)


def tar_gz(*blocks: bytes) -> bytes:
    return gzip.compress(b"".join(blocks) + bytes(1024))


def test_a_tar_keeps_content_modes_and_folders_and_can_be_repeated(server: Running, tmp_path: Path) -> None:
    folder = tmp_path / "code"
    (folder / "empty").mkdir(parents=True)
    (folder / "train.py").write_text("pass\n" * 50_000)
    (folder / "train.py").chmod(0o4755)
    (folder / ("é" * 100)).touch()
    code = subprocess.check_output(["tar", "czf", "-", "."], cwd=folder)
    key = {"Idempotency-Key": "k"}
    first = post_form(server, SPEC + "working_dir: .", code, headers=key).raise_for_status().json()
    assert (first["spec"]["command"][-1], first["warnings"]) == ("0.10", [])
    stored = server.state_dir / "storage/bundles" / f"{first['spec']['bundle']}.zip"
    with zipfile.ZipFile(stored) as bundle:
        assert sorted(bundle.namelist()) == ["empty/", "train.py", "é" * 100]
        assert bundle.read("train.py") == (folder / "train.py").read_bytes()
        assert bundle.getinfo("train.py").external_attr >> 16 == 0o100755
    again = post_form(server, SPEC, code, headers=key)
    assert (again.status_code, again.json()["id"]) == (200, first["id"])
    assert post_form(server, SPEC, CODE, headers=key).json()["code"] == "idempotency_key_reused"


@pytest.mark.parametrize("encoding", ["utf-8", "cp437"])
def test_names_survive_a_zip_that_does_not_state_their_encoding(server: Running, tmp_path: Path, encoding: str) -> None:
    name = "übung.py".encode(encoding)
    code = zipped("#" * len(name)).replace(b"#" * len(name), name)
    job = post_form(server, "framework: plain\ncommand: python übung.py", code).raise_for_status().json()
    unpack_bundle(str(server.state_dir / "storage/bundles" / f"{job['spec']['bundle']}.zip"), tmp_path / "work")
    assert [file.name for file in (tmp_path / "work").iterdir()] == ["übung.py"]


@pytest.mark.slow
def stored_names(server: Running, spec: str, code: bytes) -> list[str]:
    job = post_form(server, spec, code).raise_for_status().json()
    with zipfile.ZipFile(server.state_dir / "storage/bundles" / f"{job['spec']['bundle']}.zip") as bundle:
        return bundle.namelist()


@pytest.mark.parametrize(
    "names",
    [
        ["train.py", "src\\model.py"],
        ["./", "./train.py", "./src/model.py"],
        ["proj/", "proj/train.py", "proj/src/model.py", "__MACOSX/proj/._train.py"],
        ["proj\\train.py", "proj\\src\\model.py"],
    ],
)
def test_a_zip_from_another_system_gives_the_same_files(server: Running, names: list[str]) -> None:
    assert stored_names(server, SPEC, zip_of(*((name, b"") for name in names))) == ["train.py", "src/model.py"]


def test_a_tar_with_one_top_folder_runs_inside_it(server: Running) -> None:
    assert stored_names(server, SPEC, tar_gz(tar_header("proj-main/train.py"))) == ["train.py"]


@pytest.mark.parametrize(
    ("command", "path"),
    [
        ("python ./train.py --name src | tee log", "train.py"),
        ("torchrun -m train", "train.py"),
        ("python src/train.py", "src/train.py"),
        ("python -m src.train", "src/train.py"),
        ("cd src && python train.py", "src/train.py"),
        ("make", "src/train.py"),
    ],
)
def test_the_command_decides_whether_a_top_folder_stays(command: str, path: str) -> None:
    assert bundles.place_entries(["src/train.py"], command) == {"src/train.py": path}


def test_a_script_in_another_folder_is_named(server: Running) -> None:
    assert "but proj/train.py is" in post_form(server, code=zip_of(("proj/train.py", b""), ("README", b""))).text


def test_hostile_archives_are_refused(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bundles, "MAX_ENTRIES", 3)
    for code, says in [
        (tar_gz(tar_header("../x")), "not a path inside"),
        (tar_gz(tar_header("/etc/x")), "not a path inside"),
        (tar_gz(tar_header("caf\udce9")), "not a valid tar.gz"),
        (tar_gz(tar_header(type=tarfile.SYMTYPE, linkname="/etc/passwd")), "is a link"),
        (tar_gz(tar_header(type=tarfile.LNKTYPE, linkname="/etc/passwd")), "is a link"),
        (tar_gz(tar_header(type=tarfile.FIFOTYPE)), "special file"),
        (tar_gz(tar_header("keepstep.py")), "hides the package"),
        (tar_gz(tar_header(size=2**40)), "unpacks to more than"),
        (tar_gz(tar_header(size=-512)), "not a valid tar.gz"),
        (tar_gz(tar_header(size=5000)), "not a valid tar.gz"),
        (tar_gz(tar_header(".", type=tarfile.DIRTYPE) * 4), "more than 3 entries"),
        (tar_gz(tar_header(), bytes(2 * 1024**2)), "data follows"),
        (tar_gz(tar_header(), b"damaged!" * 64, tar_header("lost.py")), "data follows"),
        (tar_gz(tar_header())[:-8] + bytes(8), "CRC check failed"),
        (tar_header("weights.npz", size=len(CODE)) + CODE, "tar without compression"),
        (zipped("../x"), "not a path inside"),
        (zipped("..\\train.py"), "not a path inside"),
        (zip_of(("a/train.py", b""), ("a/../../x", b"")), "not a path inside"),
        (b"", "not a valid zip"),
    ]:
        answer = post_form(server, code=code)
        assert answer.status_code == 422, says
        assert says in answer.text
    assert files_on_disk(server) == []


@pytest.mark.slow
def test_a_bad_spec_stores_no_code(server: Running) -> None:
    for spec, says in [
        (SPEC + ALIAS_BOMB, "counting all that an alias"),
        (SPEC + f"x: [&a {'a' * 9000}{', *a' * 200}]", "more than 1048576 bytes"),
        (SPEC + "#" * 1024**2, "body_too_large"),
        (SPEC + "---", "only one job"),
        (SPEC + "x: !!python/name:os.system", "line 4, column 4"),
        (SPEC + "secrets: {PATH: null}", "has no value"),
        (SPEC + f"bundle: {'a' * 64}", "not both"),
        (SPEC + "project: absent", "no project absent"),
        (SPEC + "start_from: {job: absent, step: latest}", "no job has"),
        (SPEC.replace("train", "trian"), "trian.py is not in the job"),
        (r'{"\ud800": 1, "\ud800": 2}', "given twice"),
        ('{"x": ' + "[" * 900 + "]" * 900 + "}", "invalid_input"),
        (b"\xff", "UTF-8"),
        (SPEC + "priority: !!int many", "must be a whole number"),
        (f"%YAML 1.{'1' * 5000}\n---\n{SPEC}", "has a version"),
    ]:
        assert says in post_form(server, spec).text
    assert post_form(server, path=f"{JOBS}/plan").json()["warnings"] == []
    assert files_on_disk(server) == []


@pytest.mark.parametrize("section", ["secrets", "env"])
def test_code_must_not_contain_the_job_file_with_its_secrets(server: Running, section: str) -> None:
    spec = SPEC + f"{section}: {{HF_TOKEN: written}}"
    refused = post_form(server, spec, zip_of(("train.py", b""), ("my job.yaml", spec.encode())))
    assert "zip -d code.zip 'my job.yaml'" in refused.text
    assert files_on_disk(server) == []
    assert post_form(server, spec, zip_of(("train.py", b""), ("job.yaml", SPEC.encode()))).status_code == 201


def test_a_wrong_form_gets_the_right_command(server: Running) -> None:
    spec = ("spec", (None, SPEC))
    for parts, field in [
        ([("code", CODE)], "spec"),
        ([spec, spec], "spec"),
        ([spec, ("zip", CODE)], "zip"),
        ([spec, ("code", (None, "code.zip"))], "code"),
        ([("spec", (None, SPEC + "working_dir: ."))], "working_dir"),
    ]:
        (error,) = server.http.post(JOBS, files=parts).json()["errors"]
        assert error["field"] == field
        assert "-F spec=@job.yaml -F code=@code.zip" in error["message"]


@pytest.mark.parametrize("kind", ["application/yaml", "application/x-www-form-urlencoded"])
def test_a_yaml_body_without_code_is_accepted_with_a_warning(server: Running, kind: str) -> None:
    (warning,) = server.http.post(JOBS, content=SPEC, headers={"Content-Type": kind}).json()["warnings"]
    assert "will not find train.py" in warning["message"]
    assert server.http.post(f"{JOBS}/plan", content=SPEC, headers={"Content-Type": kind}).json()["warnings"] == [warning["message"]]


@pytest.mark.parametrize("how", ["spec", "form", "retry"])
def test_a_repeated_request_finds_its_job_although_it_would_be_refused_now(server: Running, how: str) -> None:
    resources = {"gpus_per_node": 4}
    parent = server.submit(resources=resources)["id"]
    change_job(server, parent, state=JobState.CANCELLED)
    send = {
        "spec": partial(server.http.post, JOBS, json=server.spec(resources=resources)),
        "form": partial(post_form, server, f"{SPEC}resources: {resources}"),
        "retry": partial(server.http.post, f"{JOBS}/{parent}/retry"),
    }[how]
    first = send(headers={"Idempotency-Key": "k"}).raise_for_status()
    server.http.post("/api/v1/projects/default", json={"limit": 2}).raise_for_status()
    again = send(headers={"Idempotency-Key": "k"})
    assert again.status_code == 200
    assert again.json()["id"] == first.json()["id"]


@pytest.mark.parametrize("is_stored", [False, True])
def test_curl_and_the_cli_get_the_same_defaults(server: Running, tmp_path: Path, is_stored: bool) -> None:
    text = "command: python train.py\nresources: {gpus_per_node: 2}\n"
    (tmp_path / "code").mkdir()
    (tmp_path / "code/job.yaml").write_text(text)
    (tmp_path / "code/train.py").write_text("import torch")
    if is_stored:
        keepstep("submit", "-d", "-f", str(tmp_path / "code/job.yaml"))
    by_cli = json.loads(keepstep("submit", "-d", "--json", "-f", str(tmp_path / "code/job.yaml")).stdout)
    by_curl = post_form(server, text, zipped("train.py", "import torch")).json()
    assert by_curl["world_size"] == 2
    assert by_curl["chosen"]["framework"] == "pytorch"
    assert by_cli["chosen"] == by_curl["chosen"]


def test_the_choice_of_a_framework_reads_no_file_of_the_server(server: Running, tmp_path: Path) -> None:
    (tmp_path / "private.py").write_text("import torch")
    assert post_form(server, f"command: python {tmp_path}/private.py").json()["spec"]["framework"] == "plain"


def test_a_command_may_enter_a_folder_inside_the_top_folder() -> None:
    assert bundles.place_entries(["repo-main/src/t.py"], "cd src && python t.py") == {"repo-main/src/t.py": "src/t.py"}
