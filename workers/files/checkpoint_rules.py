"""PURE: rules for the checkpoints that a script saves itself: which is the newest, and which looks
half-written.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace

JITTER_NS = 50_000_000  # ranks that save at once finish in any order


@dataclass(frozen=True)
class ScriptCheckpoint:
    """A file or a folder that matches ``restart.resume.when``.

    Names are those of ``ScriptFiles``.
    """

    path: str  # as the pattern has matched it
    name: str  # where the script writes it
    stored_at: str  # ``name``, unless it is a backup
    # Size and time in ns, by what follows the name; "" for a single file.
    files: dict[str, tuple[int, int]]
    written_ns: int  # 0: it came with the job's code
    # In its folder, but not part of a save.
    logs: dict[str, tuple[int, int]] = field(default_factory=dict, compare=False)

    @property
    def all_files(self) -> dict[str, tuple[int, int]]:
        return self.files | self.logs

    @property
    def is_folder(self) -> bool:
        return "" not in self.files

    @property
    def bytes(self) -> int:
        return sum(size for size, _ in self.files.values())

    @property
    def fingerprint(self) -> str:
        return hashlib.sha256(ascii((self.name, sorted(self.files.items()))).encode()).hexdigest()[
            :16
        ]

    def split_logs(self, names: Collection[str]) -> ScriptCheckpoint:
        """Return it with these files as its logs, unless they are all that the script saves."""
        logs = {file: facts for file, facts in self.all_files.items() if file in names}
        files = {file: facts for file, facts in self.all_files.items() if file not in logs}
        if logs == self.logs or not any(size for size, _ in files.values()):
            return self
        written_ns = max(written_ns for _, written_ns in files.values()) if self.written_ns else 0
        return replace(self, files=files, logs=logs, written_ns=written_ns)

    def is_part_of(self, other: ScriptCheckpoint) -> bool:
        """Return whether it is ``other``, or a backup from the same save."""
        return self.name == other.name and self.files.items() <= other.files.items()

    def list_rewritten(self, earlier: ScriptCheckpoint) -> list[str]:
        return [
            file for file, facts in earlier.files.items() if self.files.get(file, facts) != facts
        ]


def sort_newest_first(checkpoints: Iterable[ScriptCheckpoint]) -> list[ScriptCheckpoint]:
    """Sort by time, and then by the numbers in the name."""
    return sorted(
        checkpoints,
        key=lambda one: (one.written_ns, [*map(int, re.findall(r"\d+", one.name))], one.name),
        reverse=True,
    )


def name_series(name: str) -> str:
    """Return what the names of a script's successive checkpoints have in common."""
    return re.sub(r"\d+", "", name)


def find_gap(
    checkpoint: ScriptCheckpoint, older: Sequence[ScriptCheckpoint], unverified: Collection[str]
) -> str | None:
    """Return why it looks half-written beside the one before it.

    ``unverified``: its files that may be cut short.
    """
    series = name_series(checkpoint.name)
    before = next((one for one in older if one.bytes and name_series(one.name) == series), None)
    if before is None:
        return None
    if len(checkpoint.files) < len(before.files):
        return (
            f"it has only {len(checkpoint.files)} of the {len(before.files)} files of the one "
            "before"
        )
    for file in before.files.keys() & unverified:
        size, written_ns = checkpoint.files[file]
        if size < before.files[file][0] and (size == 0 or written_ns == checkpoint.written_ns):
            return f"{checkpoint.path}{file} was written last, and is shorter than the one before"
    if before.name == checkpoint.name and (stale := _find_stale_file(checkpoint, before)):
        return f"{checkpoint.path}{stale} is still from an earlier save"
    return None


def _find_stale_file(folder: ScriptCheckpoint, before: ScriptCheckpoint) -> str | None:
    """Return the next file that a save in place has not reached.

    ``before`` shows their order, but may be several saves older.
    """
    old = {
        file: written_ns for file, (_, written_ns) in before.files.items() if file in folder.files
    }
    rewritten = folder.list_rewritten(before)
    if not rewritten:
        return None
    began_ns = min(old[file] for file in rewritten)
    restarted_ns = max(folder.files[file][1] for file in rewritten if old[file] == began_ns)
    oldest_ns = restarted_ns - (max(old.values()) - began_ns) - JITTER_NS
    expected = sorted((file for file in old if old[file] >= began_ns), key=lambda file: old[file])
    return next(
        (
            file
            for file in expected
            if folder.files[file] == before.files[file] or folder.files[file][1] < oldest_ns
        ),
        None,
    )
