"""Before a restart, real groups set aside what the last start has left half-written, and copy what the next may overwrite."""

import shutil
from types import SimpleNamespace

import pytest

from tests.keepstep.snapshot.object_store import s3_url as s3_url  # a fixture
from tests.workers.local_jobs import Jobs
from tests.workers.local_jobs import jobs as jobs  # a fixture
from workers.agent import job_files
from workers.contract.messages import Outcome
from workers.storage.folders import StorageFull

pytestmark = pytest.mark.exhaustive

SHARDS = 6
BUILDS_A_CACHE = f"""
ROW = "x" * 99 + "\\n"
def convert(write):
    for shard in range({SHARDS}):
        time.sleep(0.3)
        if shard == 4 and generation == 0:
            kill()
        write(shard)
if not os.path.exists("vocabulary.txt"):
    Path("vocabulary.txt").write_text(f"{{ROW}}from start {{generation}}")
"""
CACHES = {
    "appended": """
def append(shard):
    with open("cache", "a") as file:
        file.write(ROW)
if not os.path.exists("cache"):
    convert(append)
rows = Path("cache").read_text()
""",
    "still in its buffer": """
if not os.path.exists("cache"):
    with open("cache", "w") as file:
        convert(lambda shard: file.write(ROW))
rows = Path("cache").read_text()
""",
    "folder": """
if not os.path.exists("cache"):
    convert(lambda shard: os.makedirs(f"cache/{shard}") or Path(f"cache/{shard}/rows").write_text(ROW))
rows = "".join(path.read_text() for path in Path("cache").glob("*/rows"))
""",
    "beside a tokenizer": """
def append(shard):
    with open("data/train.bin", "a") as file:
        file.write(ROW)
if not os.path.exists("data/train.bin"):
    os.mkdir("data")
    Path("data/tokenizer.model").write_text(ROW)
    convert(append)
rows = Path("data/train.bin").read_text()
""",
    "shards with the suffix of a model": """
if not os.path.exists("cache"):
    os.mkdir("cache")
    convert(lambda shard: Path(f"cache/shard_{shard}.pt").write_text(ROW))
rows = "".join(path.read_text() for path in Path("cache").iterdir())
""",
    "numbered files": """
if not os.path.exists("shard-0"):
    convert(lambda shard: Path(f"shard-{shard}").write_text(ROW))
rows = "".join(path.read_text() for path in Path().glob("shard-*"))
""",
}
COUNTS_ROWS = 'Path("rows").write_text(str(rows.count("\\n")))'


@pytest.mark.parametrize("cache", CACHES)
def test_a_half_written_cache_is_written_again(jobs: Jobs, cache: str) -> None:
    assert jobs.run(BUILDS_A_CACHE + CACHES[cache] + COUNTS_ROWS) is Outcome.SUCCEEDED
    assert int(jobs.download("work/rows")) == SHARDS
    assert jobs.download("work/vocabulary.txt").endswith(b"from start 0")
    assert jobs.list_files("earlier-start/incomplete-1")
    assert "earlier-start/incomplete-1/" in jobs.events


@pytest.mark.parametrize("storage", ["disk", "s3"])
def test_a_new_attempt_writes_a_half_written_cache_again(jobs: Jobs, storage: str, request: pytest.FixtureRequest) -> None:
    url = f"{request.getfixturevalue('s3_url') if storage == 's3' else jobs.folder}/job"
    script = BUILDS_A_CACHE + CACHES["appended"] + COUNTS_ROWS
    assert jobs.run(script, storage_url=url, max_infrastructure=0) is Outcome.LOST
    assert jobs.run_next_attempt(script, storage_url=url) is Outcome.SUCCEEDED
    assert int(jobs.download("work/rows")) == SHARDS
    assert jobs.list_files("earlier-start/incomplete-1/work") == ["cache"]


MARKS_ITS_CACHE = """
if not os.path.exists("{marker}"):
    os.makedirs("cache", exist_ok=True)
    Path("cache/rows").write_text(f"from start {{generation}}")
    time.sleep(0.05)
    Path("{marker}").touch()
generation or kill()
"""


@pytest.mark.parametrize(("marker", "start"), [(".prepared", 0), ("stage-one", 1)])
def test_a_cache_and_its_marker_stay_or_move_together(jobs: Jobs, marker: str, start: int) -> None:
    assert jobs.run(MARKS_ITS_CACHE.format(marker=marker)) is Outcome.SUCCEEDED
    assert jobs.download("work/cache/rows").decode() == f"from start {start}"


COUNTS_ITS_PREDICTIONS = """
first = int(Path("{counter}").read_text()) if os.path.exists("{counter}") else 0
for row in range(first, 20):
    with open("predictions", "a") as file:
        file.write(f"prediction {{row}}\\n")
    Path("{counter}").write_text(str(row + 1))
    time.sleep(0.02)
    if row == 12 and generation == 0:
        kill()
"""


@pytest.mark.parametrize("counter", ["progress", "n"])
@pytest.mark.parametrize("outputs", [{}, {"predictions": "predictions"}], ids=["undeclared", "declared"])
def test_a_script_that_counts_its_work_does_each_piece_once(jobs: Jobs, counter: str, outputs: dict[str, str]) -> None:
    assert jobs.run(COUNTS_ITS_PREDICTIONS.format(counter=counter), outputs=outputs) is Outcome.SUCCEEDED
    assert jobs.download("work/predictions").decode().splitlines() == [f"prediction {row}" for row in range(20)]


KILLS_ITSELF_ONCE = """
if not os.path.exists("cache"):
    Path("cache").write_text("x" * 100)
    time.sleep(0.05)
    if not os.path.exists("killed"):
        Path("killed").touch()
        kill()
    Path("cache").write_text("x" * 200)
"""


def test_a_script_that_kills_itself_once_comes_to_an_end(jobs: Jobs) -> None:
    assert jobs.run(KILLS_ITSELF_ONCE) is Outcome.SUCCEEDED
    assert len(jobs.download("work/cache")) == 200


def test_what_came_of_a_deleted_file_of_the_code_stays(jobs: Jobs) -> None:
    script = 'generation or (Path("corpus").write_text("x" * 100), os.remove("train.sh"), kill())'
    assert jobs.run(script) is Outcome.SUCCEEDED
    assert jobs.download("work/corpus")


WRITES_WHAT_MUST_STAY = """
if generation == 0:
    os.mkdir("out")
    for name in ("out/step-1.pt", "out/notes", "train.log", "renamed.tmp", os.environ["KEEPSTEP_CHECKPOINT_DIR"] + "/done"):
        Path(name).write_text("x" * 1000)
    time.sleep(0.05)
    os.rename("renamed.tmp", "renamed")
    Path("marker").touch()
    with open("train.py", "a") as code:
        code.write("# a comment")
    kill()
"""


def test_models_logs_markers_and_code_stay(jobs: Jobs) -> None:
    assert jobs.run(WRITES_WHAT_MUST_STAY) is Outcome.SUCCEEDED
    assert jobs.list_files("earlier-start/incomplete-1") == []


PREDICTS = """
os.makedirs("parts", exist_ok=True)
for part in range(6):
    if not os.path.exists(f"parts/{part}"):
        with open(f"parts/{part}", "w") as file:
            time.sleep(1.5 if part == 2 * generation + 2 else 0.01)
            if part == 2 * generation + 2:
                kill()
            file.write(str(generation))
"""


def test_an_output_loses_only_the_file_that_was_open(jobs: Jobs) -> None:
    assert jobs.run(PREDICTS, outputs={"parts": "parts"}) is Outcome.SUCCEEDED
    assert b"".join(jobs.download(f"work/parts/{part}") for part in range(6)) == b"001122"
    assert jobs.list_files("earlier-start/incomplete-1/work") == ["parts/2"]
    assert jobs.list_files("earlier-start/incomplete-2/work") == ["parts/4"]


SECONDS_BY_START = (0.2, 2.0, 0.2, 0.0)
STARTS_OVER = f"""
time.sleep({SECONDS_BY_START}[generation])
for name in ("best.pt", "net.bin", "train.bin", "scores", "scratch"):
    Path(name).write_text(f"start {{generation}}")
if generation < 3:
    kill()
"""


@pytest.mark.parametrize("storage", ["disk", "s3"])
def test_the_results_of_the_longest_start_are_kept(jobs: Jobs, storage: str, request: pytest.FixtureRequest) -> None:
    url = f"{request.getfixturevalue('s3_url') if storage == 's3' else jobs.folder}/job"
    assert jobs.run(STARTS_OVER, storage_url=url, outputs={"scores": "scores"}) is Outcome.SUCCEEDED
    assert jobs.list_files("earlier-start/work") == ["best.pt", "net.bin", "scores"]
    assert jobs.download("earlier-start/work/best.pt") == b"start 1"
    assert jobs.download("work/best.pt") == b"start 3"


HAS_SNAPSHOTS = """
import keepstep
run = keepstep.start()
run.restore(total=0)
while run.steps < 5:
    Path("best.pt").write_text("weights")
    run.step()
    if run.steps == 3 and generation == 0:
        kill()
"""


def test_a_job_with_snapshots_gets_no_copies(jobs: Jobs) -> None:
    assert jobs.run(HAS_SNAPSHOTS) is Outcome.SUCCEEDED
    assert jobs.list_files("earlier-start") == []


def test_without_room_for_the_copy_the_restart_waits_for_the_storage(jobs: Jobs, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = [0, 0]  # what the next probes see

    def keep_results(*arguments: object, keep: object = job_files.keep_results) -> None:
        if free_bytes:
            raise StorageFull("DISK_FULL")
        keep(*arguments)

    def disk_usage(path: object, measure: object = shutil.disk_usage) -> object:
        is_probe = free_bytes and str(path) == jobs.spec.storage_url
        return SimpleNamespace(free=free_bytes.pop()) if is_probe else measure(path)

    monkeypatch.setattr(job_files, "keep_results", keep_results)
    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    assert jobs.run('Path("best.pt").write_text(f"start {generation}"); generation or kill()') is Outcome.SUCCEEDED
    assert jobs.group.history.incidents[0].hint == "the restart had to wait for the storage"
    assert jobs.download("earlier-start/work/best.pt") == b"start 0"
