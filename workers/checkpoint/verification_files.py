"""What the verification of resumes keeps beside a job's checkpoints: base checkpoints, and marks
for retention.

All functions raise StateError and OSError.

To verify a resume, the ranks restore a base checkpoint, which holds a slightly older step, and
repeat a step. They compare the result with its sketches, the summaries from the original run.
"""

from __future__ import annotations

import re

from keepstep.snapshot.formats.checkpoint_format import FOLDER, MANIFEST, parse_base_name
from workers.checkpoint.catalog import CheckpointRef
from workers.checkpoint.sketches import has_sketches
from workers.contract.agent_messages import CatalogEntry
from workers.storage.folders import open_folder

_KEPT_MARK = re.compile(r"kept-step-(\d{1,12})")


def find_base(storage_url: str, newest: CheckpointRef) -> CatalogEntry | None:
    """Return the base checkpoint that belongs to ``newest``, or None if there is no complete one.

    A base holds an earlier step of the same attempt and generation as the checkpoint ``newest``. It
    is complete if it has a manifest, and the sketches that the repeated steps are compared with.
    """
    root = open_folder(storage_url).child(FOLDER)
    for name in root.folders():
        parsed = parse_base_name(name)
        if parsed is None:
            continue
        step, attempt, generation = parsed
        if step >= newest.step or (attempt, generation) != (newest.attempt, newest.generation):
            continue
        folder = root.child(name)
        if folder.size(MANIFEST) is not None and has_sketches(folder.url):
            return CatalogEntry(folder.url, step)
    return None


def remove_bases(storage_url: str, attempt: int, generation: int) -> None:
    """Remove the base checkpoints of earlier attempts and generations, complete or not."""
    root = open_folder(storage_url).child(FOLDER)
    for name in root.folders():
        parsed = parse_base_name(name)
        if parsed is None:
            continue
        _, base_attempt, base_generation = parsed
        if (base_attempt, base_generation) < (attempt, generation):
            root.child(name).remove(MANIFEST)  # first, so that no reader uses half of it
            root.child(name).remove_all()


def mark_kept(storage_url: str, step: int) -> None:
    """Write a mark that keeps the checkpoint of ``step``, because the resume after it differed.

    Later attempts read its name. Its text is for users who look into the folder.
    """
    text = (
        f"KeepStep keeps the checkpoint of step {step}, because the resume after it differed. "
        "See the job's event ResumeDiffers.\n"
    )
    open_folder(storage_url).child(FOLDER).write(f"kept-step-{step}", [text.encode()])


def list_kept_steps(storage_url: str) -> frozenset[int]:
    """Return the steps whose checkpoints ``mark_kept`` has marked."""
    matches = (
        _KEPT_MARK.fullmatch(file.name) for file in open_folder(storage_url).child(FOLDER).files()
    )
    return frozenset(int(match[1]) for match in matches if match)
