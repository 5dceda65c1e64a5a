"""A group succeeds only with its outputs in storage, whatever dies while they are stored."""

import json
import os
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest
import xxhash

from tests.workers.local_agents import local_spec
from tests.workers.local_group import Group, coordinated
from tests.workers.make import spec
from workers.agent import job_files
from workers.contract.messages import Outcome
from workers.files.outputs import BadOutputError, list_outputs, read_manifest, store_outputs
from workers.files.tree import Changed
from workers.policy.model.states import Ended
from workers.storage.folders import LocalFolder
from workers.storage.records import Fenced, FolderOwner, claim_ownership

OUTPUTS = {"model": "out/model"}
WRITES = "import os; os.makedirs('out/model', exist_ok=True); open('out/model/w', 'w').write(os.environ['KEEPSTEP_GENERATION'])"


async def outcome_of(running: Group) -> Outcome:
    await running.until(lambda: isinstance(running.coordinator.group.state, Ended))
    return running.coordinator.group.ending.outcome


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (folder := tmp_path / "work/out/model").mkdir(parents=True)
    return folder


def store(home: Path, tick: Callable[[], object] = lambda: None, **outputs: str) -> list[str]:
    return store_outputs(spec(storage_url=str(home), outputs=outputs or OUTPUTS), 0, home, tick)  # type: ignore[arg-type]


def test_an_output_is_a_folder_or_a_file_and_replaces_the_one_before(tmp_path: Path, model: Path) -> None:
    (model / "old").touch()
    store(tmp_path)
    (model / "old").unlink()
    (model / "deep").mkdir()
    (model / "deep" / (name := "x" * 255)).write_text("weights")
    store(tmp_path, model="out/model", one=f"out/model/deep/{name}")
    facts = {"bytes": 7, "xxh3": xxhash.xxh3_64_hexdigest(b"weights")}
    assert json.loads((tmp_path / "outputs/model.json").read_text()) == {"files": [{"path": f"deep/{name}", **facts}]}
    assert json.loads((tmp_path / "outputs/one.json").read_text()) == {"files": [{"path": name, **facts}]}
    assert os.listdir(tmp_path / "outputs/model") == ["deep"]


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda model: None, "missing, empty"),
        (lambda model: os.mkfifo(model / "pipe"), "not a file"),
        (lambda model: (model / "caf\udce9").touch(), "invalid UTF-8"),
    ],
)
def test_a_bad_output_is_refused(tmp_path: Path, model: Path, make: Callable[[Path], object], said: str) -> None:
    make(model)
    with pytest.raises(BadOutputError, match=f"outputs.model: .*{said}"):
        store(tmp_path)


def test_links_are_stored_as_their_files_but_never_lead_out_of_the_job(tmp_path: Path, model: Path) -> None:
    for path in (model / "v2/w", tmp_path / "saved/vocabulary", tmp_path / "logs/private"):
        path.parent.mkdir()
        path.write_text(path.name)
    good = {"best": "v2", "w": "best/w", "words": tmp_path / "saved/vocabulary"}
    bad = {"users": "/etc/passwd", "etc": "/etc", "ours": "../../../logs", "broken": "v1", "itself": "itself", "up": ".."}
    for name, target in (good | bad).items():
        (model / name).symlink_to(str(target))
    os.mkfifo(model / "pipe")
    assert sorted(store(tmp_path)) == sorted(f"out/model/{name}" for name in (*bad, "pipe"))
    stored = tmp_path / "outputs/model"
    contents = {file.path: (stored / file.path).read_text() for file in read_manifest(LocalFolder(stored.parent), "model")}
    assert contents == {"best/w": "w", "v2/w": "w", "w": "w", "words": "vocabulary"}
    assert not any(path.is_symlink() for path in stored.rglob("*"))
    assert store(tmp_path, behind="out/model/best/w", outside="out/model/etc/passwd") == ["out/model/etc/passwd"]
    assert (tmp_path / "outputs/behind/w").read_text() == "w"


def test_a_file_that_changes_or_an_old_attempt_leaves_no_manifest(tmp_path: Path, model: Path) -> None:
    (model / "w").write_text("a")
    store(tmp_path)
    with pytest.raises(Changed):
        store(tmp_path, lambda: (model / "w").write_text("longer"))
    with pytest.raises(Fenced):
        store(tmp_path, lambda: claim_ownership(str(tmp_path), FolderOwner("job-x", 2, 5)))
    assert read_manifest(LocalFolder(tmp_path / "outputs"), "model") == []


@pytest.mark.slow
@pytest.mark.parametrize(("victim", "generation"), [("coordinator", "0"), ("agent", "1")])
async def test_a_kill_while_outputs_are_stored_only_delays_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, victim: str, generation: str
) -> None:
    monkeypatch.setattr(job_files, "STORE_PAUSES_S", (0.05,) * 2000)
    (tmp_path / "outputs").symlink_to("/tmp")  # so that storing cannot end
    async with coordinated(local_spec(tmp_path, outputs=OUTPUTS), monkeypatch, WRITES) as running:
        await running.until(lambda: running.actors and ("store", 0) in running.actors[0].agent.parts.files._tasks)
        assert "storing the outputs" in (await running.coordinator.report()).message
        if victim == "agent":
            dying = running.actors[0]
            dying.died = True
            await dying.agent.parts.close()
        else:
            running.kill_coordinator()
            running.start_coordinator()
        (tmp_path / "outputs").unlink()
        assert await outcome_of(running) is Outcome.SUCCEEDED
        assert [file.path for file in read_manifest(LocalFolder(tmp_path / "outputs"), "model")] == ["w"]
    assert (tmp_path / "outputs/model/w").read_text() == generation


@pytest.mark.slow
@pytest.mark.parametrize(("name", "said"), [("w", "already has out/model/w"), (".gitkeep", "is missing, empty")])
async def test_a_file_of_the_code_is_no_result(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, said: str) -> None:
    with zipfile.ZipFile(bundle := tmp_path / "code.zip", "w") as packed:
        packed.writestr("train.py", "import os; os.listdir('out/model')")
        packed.writestr(f"out/model/{name}", "from last week")
    running = Group(local_spec(tmp_path / "job", bundle_url=str(bundle), outputs=OUTPUTS), monkeypatch)
    try:
        assert await outcome_of(running) is Outcome.FAILED
        assert said in running.coordinator.group.ending.message
    finally:
        running.kill_coordinator()
        await running.lose_agents()


@pytest.mark.slow
async def test_outputs_that_cannot_be_stored_end_the_attempt(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_files, "STORE_PAUSES_S", ())
    (tmp_path / "outputs").touch()
    async with coordinated(local_spec(tmp_path, outputs=OUTPUTS, max_infrastructure=0), monkeypatch, WRITES) as running:
        assert await outcome_of(running) is Outcome.LOST
        assert "its outputs were not stored" in running.coordinator.group.ending.message


@pytest.mark.parametrize("name", [".venv/pyvenv.cfg", "env/conda-meta/history", "wheels/CACHEDIR.TAG", "a/__pycache__/b.pyc"])
def test_environments_and_caches_are_no_results(tmp_path: Path, name: str) -> None:
    for path in (name, f"{name.rpartition('/')[0]}/more", "weights"):
        (tmp_path / "work/out" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "work/out" / path).touch()
    assert [*list_outputs(spec(outputs={"model": "out"}), tmp_path)["model"].files] == ["out/weights"]
