"""Makes a ``Run`` in the test's own process, and reads or stores what runs leave in shared memory."""

import json
from pathlib import Path
from typing import Any

from keepstep.frameworks.base import PlainAdapter
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.notes import read_notes
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.status_page import StatusPage
from keepstep.run.api import Run
from keepstep.run.metric_buffer import HEADER, NAME, VALUE, VALUES_AT
from keepstep.snapshot.slots import SectionKind, iter_headers, list_snapshots
from workers.checkpoint.catalog import stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share


def plain_run(shm: Path | None, **variables: str) -> Run:
    """Return a run without a framework that takes a snapshot after each step. With ``shm`` None, it runs outside of a job."""
    if shm is not None:
        StatusPage.create(shm / "board-0", 0, 0)
        variables = {"KEEPSTEP_SHM": str(shm), "KEEPSTEP_SNAPSHOT_EVERY": "1"} | variables
    return Run(read_environment(variables), PlainAdapter())


def resumed_run(shm: Path, step: int) -> Run:
    return plain_run(shm, KEEPSTEP_RESTORE=json.dumps({"step": step, "source": "memory", "staged": None}))


def newest_step(shm: Path) -> int:
    """Return the step of rank 0's newest valid snapshot, or 0."""
    return max((held.step for held in list_snapshots(shm, [0], verify=True) if held.valid), default=0)


def note_texts(shm: Path, reason: str) -> str:
    """Return the texts of the events that ranks have left for the agent with this reason."""
    return "\n".join(text for _, kind, text in read_notes(shm, ()).values() if kind == reason)


def flip_in_slot(shm: Path, rank: int, step: int, part: SectionKind, at: int) -> None:
    """Flip a bit in byte ``at`` of a part's image. A negative ``at`` counts from the end of its description."""
    ((path, header),) = ((path, header) for _, _, path, header in iter_headers(shm, [rank]) if header.step == step)
    image, text = header.sections(part)
    data = bytearray(path.read_bytes())
    data[(image.start if at >= 0 else text.stop) + at] ^= 1
    with path.open("r+b") as file:
        file.write(data)


def store_checkpoint(shm: Path, storage: Path, step: int, ranks: int) -> str:
    share = write_share(shm, str(storage), step, 1, 0, 0, 1, list(range(ranks)))
    return commit_checkpoint(str(storage), "job", 1, 0, step, ranks, [share], 0.0, 1.0).url


def staged(shm: Path, url: str, step: int, ranks: int) -> tuple[Path, dict[str, Any]]:
    """Return the shared memory of another node that has the checkpoint, and the order to restore it."""
    (folder := shm / f"for-{ranks}").mkdir()
    assert stage_checkpoint(url, folder, "staged", list(range(ranks)), ranks) is None
    return folder, {"step": step, "source": "storage", "staged": "staged"}


def read_verifications(shm: Path, ranks: int) -> list[str]:
    """Return each rank's newest verdict as "exact: Step 3 had ..."."""
    verdicts = (json.loads((shm / f"verification-{rank}.json").read_text()) for rank in range(ranks))
    return [f"{verdict['verification']}: {verdict['detail']}" for verdict in verdicts]


def assert_verified(shm: Path, ranks: int) -> None:
    found = read_verifications(shm, ranks)
    assert all(text.startswith("exact: ") for text in found), found


def metric_history(shm: Path, generation: int = 0) -> list[tuple[float, str, float, float]]:
    """Return (step, name, value, time) of all values in a generation's buffer."""
    data = NodeFiles(shm).metrics(generation).read_bytes()
    names = [name.decode() for (name,) in NAME.iter_unpack(data[HEADER.size : VALUES_AT])]
    rows = VALUE.iter_unpack(data[VALUES_AT : VALUES_AT + HEADER.unpack_from(data)[2] * VALUE.size])
    return [(step, names[int(name)], value, at) for step, at, name, value in rows]
