"""Notes from a rank to its agent, which turns each one into an event.

They are files in the node's shared memory. A note has a reason, a key and a text. Only the first
note with a given reason and key counts, across the ranks of a node and restarts in place. So a rank
may leave the same note again.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import os
import re
import zlib
from collections import Counter
from collections.abc import Collection
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_json
from keepstep.protocol.reasons import EventReason

# All other reasons belong to the agent, the coordinator or the server.
NOTE_REASONS = frozenset(
    {
        EventReason.COLD_START,
        EventReason.FP32_NOT_FORCED,
        EventReason.LOOP_STARTS_OVER,
        EventReason.NO_MIXED_PRECISION,
        EventReason.STATE_NOT_SAVED,
        EventReason.NOTICE,
        EventReason.MISCONFIGURED,
        EventReason.SNAPSHOTS_DEGRADED,
        EventReason.STAGE_STARTED,
        EventReason.STATE_CHANGED,
        EventReason.STRANGER_CONNECTED,
        EventReason.STARTED_OVER,
        EventReason.WORK_SKIPPED,
        EventReason.DIVERGED,
    }
)
MAX_PER_REASON = 200  # on one node
RankNote = tuple[int, EventReason, str]  # rank, reason, text
_NAME = re.compile(fnmatch.translate(NodeFiles(Path()).note("*", "*").name))


def leave_note(shm: Path, rank: int, reason: EventReason, key: str, text: str) -> None:
    """Leave ``text`` for the agent.

    If shared memory is full or gone, training continues without the event.
    """
    name = NodeFiles(shm).note(reason, f"{zlib.crc32(key.encode()):08x}").name
    draft = shm / f".{name}.{rank}"
    with contextlib.suppress(OSError):
        draft.write_text(json.dumps([rank, reason, text]))
        # Unlike a rename, a link fails if the note exists. So the first note stays.
        with contextlib.suppress(FileExistsError):
            os.link(draft, shm / name)
        draft.unlink()


def read_notes(shm: Path, known: Collection[str]) -> dict[str, RankNote]:
    """Return the new notes by file name. ``known`` has the names that were read before.

    An unreadable or forbidden note, or one too many, is replaced by a note that says so.
    """
    try:
        names = [name for name in filter(_NAME.match, os.listdir(shm)) if name not in known]
    except OSError:
        return {}
    if not names:
        return {}
    notes = {}
    # Limit the notes of each reason. The first one over the limit becomes a note that says so, and
    # later ones are dropped.
    counts = Counter(map(_parse_reason, known))
    for name in sorted(names):
        reason = _parse_reason(name)
        if counts[reason] < MAX_PER_REASON:
            notes[name] = _read_note(shm / name, reason)
        elif counts[reason] == MAX_PER_REASON:
            notes[name] = _describe_refusal(
                f"its node has {MAX_PER_REASON} notes with that reason, and takes no more"
            )
        counts[reason] += 1
    return notes


def _parse_reason(name: str) -> str | None:
    """Return the reason in a note's name; None if a rank may not give it."""
    reason = name.split("-")[1]  # the name is note-REASON-KEY
    return reason if reason in NOTE_REASONS else None


def _read_note(file: Path, allowed_reason: str | None) -> RankNote:
    """Read a note. If it is unreadable or has a forbidden reason, return a note that says so.

    ``allowed_reason`` is the reason in the file's name, or None if ranks may not give that reason.
    """
    try:
        note: RankNote = read_rank_json(file, RankNote)
    except (OSError, ValueError):
        return _describe_refusal("it cannot be read")
    _, stated_reason, _ = note
    if stated_reason != allowed_reason:
        return _describe_refusal("a rank may not give its reason")
    return note


def _describe_refusal(why: str) -> RankNote:
    return 0, EventReason.NOTICE, f"a note of a rank was left out, because {why}"
