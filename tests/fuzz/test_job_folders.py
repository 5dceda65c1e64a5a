"""Whatever a job leaves in its folder, the server reads it, or says that it is damaged."""

import contextlib
import json
import zlib
from pathlib import Path

import numpy as np
import pytest

from api.http.formats import format_log_time
from orchestrator.errors import RefusedError
from orchestrator.storage import logs
from orchestrator.storage.files import JobFileReader
from orchestrator.storage.metric_history import MetricHistory
from tests.fuzz.mutations import input_counts, mutate_bytes, mutate_json, seeded
from workers.files.mirror import FileVersion, MirrorIndex
from workers.logs.parts import RECORD
from workers.metrics import segment
from workers.metrics.segment import build_series, coarsen_series
from workers.storage.folders import open_folder


def write_file(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    path.write_bytes(data)


@input_counts
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_metric_segments(tmp_path: Path, count: int) -> None:
    steps = np.arange(1.0, 17.0)
    index, points = [["loss", 1, 8, 8]], segment._pack([coarsen_series(build_series(steps, steps, steps), 1)])
    history = MetricHistory(str(tmp_path))
    for seed in range(count):
        with seeded(seed) as rng:
            blocks, changed = [json.dumps(index).encode(), points, points], rng.randrange(3)
            blocks[changed] = mutate_bytes(points, rng) if changed else mutate_json(index, rng)
            data = b"".join(len(block).to_bytes(4) + block for block in map(zlib.compress, blocks))
            write_file(tmp_path / "metrics/a1-g0-s1.segment", data if seed % 10 else mutate_bytes(data, rng))
            json.dumps(history.curves(points=rng.choice([2, 500])), allow_nan=False, ensure_ascii=False).encode()


@input_counts
def test_file_indexes(tmp_path: Path, count: int) -> None:
    folder = open_folder(f"memory://{tmp_path.name}")
    index = json.loads(MirrorIndex((1, 0), {"work/a": FileVersion((1, 0), 5, "a" * 32, 9, "b" * 16)}).dumps())
    honest = {"files": index, "outputs": {"files": [{"path": "a", "bytes": 9, "xxh3": "b" * 16}]}}
    files = JobFileReader("job-a", folder.url, ["model"])
    for seed in range(count):
        with seeded(seed) as rng, contextlib.suppress(RefusedError):
            name, top = rng.choice([("files", "work"), ("outputs", "outputs")])
            folder.child(name).write("model.json", [mutate_json(honest[name], rng)])
            found = files.list_files_below(top)
            assert not any(".." in file.stored_at.split("/") for file in found)
            files.pack_folder(top, found, 0.0)
    folder.remove_all()


@input_counts
def test_logs(tmp_path: Path, count: int) -> None:
    text = "step 1\n10 %\r20 %\b\ré\nlast".encode()
    times = b"".join(RECORD.pack(offset, 8, 10**18) for offset in (0, 8, 16))
    for seed in range(count):
        with seeded(seed) as rng:
            write_file(tmp_path / "logs/a1/g0/rank-0.log", data := mutate_bytes(text, rng))
            write_file(tmp_path / "logs/a1/g0/rank-0.log.times", mutate_bytes(times, rng))
            parts = logs.LogStore(str(tmp_path)).ranks(1, 0)[0]
            start, _ = logs.find_tail(parts, 2, 1 << 20)
            assert data.endswith(b"".join(logs.split_lines(logs.read_log(parts, start, 1 << 20).data, flush=True)))
            for at in logs.read_line_times(parts, [1, 9, 17]):
                format_log_time(at)
