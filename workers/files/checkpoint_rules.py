"""PURE: rules for the checkpoints that a script saves itself.

They say which one is the newest, and which one looks half-written. A checkpoint's ``files`` maps
each file to its size and mtime. Checkpoints whose names differ only in numbers form a *series*.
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
    stored_at: str  # where it lies: at ``name``, unless it is a backup
    # The size in bytes and the mtime in ns of each file. The key is the part of the file's name
    # after ``name``, so it is "" if the checkpoint is a single file.
    files: dict[str, tuple[int, int]]
    written_ns: int  # the mtime of its newest file; 0 if it came with the job's code
    # Like ``files``, for logs that lie in its folder but are not part of a save.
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
        """A short hash that changes with every save."""
        description = ascii((self.name, sorted(self.files.items())))
        return hashlib.sha256(description.encode()).hexdigest()[:16]

    def split_logs(self, names: Collection[str]) -> ScriptCheckpoint:
        """Return this checkpoint with the files ``names`` moved from ``files`` to ``logs``.

        If no saved data would be left, they are no logs, and nothing changes.
        """
        logs = {file: stamp for file, stamp in self.all_files.items() if file in names}
        files = {file: stamp for file, stamp in self.all_files.items() if file not in logs}
        has_data_left = any(size for size, _ in files.values())
        if logs == self.logs or not has_data_left:
            return self
        # The logs no longer count for the time. A checkpoint from the job's code keeps the time 0.
        written_ns = 0
        if self.written_ns:
            written_ns = max(mtime_ns for _, mtime_ns in files.values())
        return replace(self, files=files, logs=logs, written_ns=written_ns)

    def is_part_of(self, other: ScriptCheckpoint) -> bool:
        """Return whether it is ``other``, or a backup from the same save."""
        return self.name == other.name and self.files.items() <= other.files.items()

    def list_rewritten(self, earlier: ScriptCheckpoint) -> list[str]:
        """Return the files that both have, but with another size or time."""
        return [
            file
            for file, stamp in earlier.files.items()
            if file in self.files and self.files[file] != stamp
        ]


def sort_newest_first(checkpoints: Iterable[ScriptCheckpoint]) -> list[ScriptCheckpoint]:
    """Sort by time, and then by the numbers in the name."""

    def age_key(checkpoint: ScriptCheckpoint) -> tuple[int, list[int], str]:
        numbers = [int(digits) for digits in re.findall(r"\d+", checkpoint.name)]
        return checkpoint.written_ns, numbers, checkpoint.name

    return sorted(checkpoints, key=age_key, reverse=True)


def name_series(name: str) -> str:
    """Return what the names of a script's successive checkpoints have in common."""
    return re.sub(r"\d+", "", name)


def find_gap(
    checkpoint: ScriptCheckpoint, older: Sequence[ScriptCheckpoint], unverified: Collection[str]
) -> str | None:
    """Return why a checkpoint looks half-written beside the previous one; None if it does not.

    There are three signs: it has fewer files, a file is shorter, or a save in place has not reached
    all files.

    ``older``: the earlier checkpoints, the newest first.
    ``unverified``: the checkpoint's files whose format does not show whether they are cut short.
    """
    series = name_series(checkpoint.name)
    previous = next(
        (other for other in older if other.bytes and name_series(other.name) == series), None
    )
    if previous is None:
        return None
    if len(checkpoint.files) < len(previous.files):
        return (
            f"it has only {len(checkpoint.files)} of the {len(previous.files)} files of the one "
            "before"
        )
    for file in previous.files.keys() & unverified:
        size, written_ns = checkpoint.files[file]
        previous_size, _ = previous.files[file]
        was_written_last = written_ns == checkpoint.written_ns
        # A file may shrink between saves. That is suspicious only where a kill would have cut it.
        if size < previous_size and (size == 0 or was_written_last):
            return f"{checkpoint.path}{file} was written last, and is shorter than the one before"
    is_saved_in_place = previous.name == checkpoint.name
    if is_saved_in_place and (stale := _find_stale_file(checkpoint, previous)):
        return f"{checkpoint.path}{stale} is still from an earlier save"
    return None


def _find_stale_file(folder: ScriptCheckpoint, previous: ScriptCheckpoint) -> str | None:
    """Return the first file in ``folder`` that the newest save has not overwritten, if any.

    ``previous`` is a whole version of the same folder. Its times show the order in which the
    script writes the files, and how long a save takes. It may be several saves older.
    """
    old_times_ns = {
        file: mtime_ns for file, (_, mtime_ns) in previous.files.items() if file in folder.files
    }
    new_times_ns = {file: mtime_ns for file, (_, mtime_ns) in folder.files.items()}
    rewritten = folder.list_rewritten(previous)
    if not rewritten:
        return None
    # Each save begins with the same files, so their times show when both saves began.
    old_save_began_ns = min(old_times_ns[file] for file in rewritten)
    first_files = [file for file in rewritten if old_times_ns[file] == old_save_began_ns]
    new_save_began_ns = max(new_times_ns[file] for file in first_files)
    save_duration_ns = max(old_times_ns.values()) - old_save_began_ns
    # A file that is older than this comes from one of the saves in between.
    earliest_plausible_ns = new_save_began_ns - save_duration_ns - JITTER_NS
    # Files from before the old save are not part of any save, so they may stay as they are.
    saved_files = [file for file in old_times_ns if old_times_ns[file] >= old_save_began_ns]
    for file in sorted(saved_files, key=lambda file: old_times_ns[file]):
        is_unchanged = folder.files[file] == previous.files[file]
        if is_unchanged or new_times_ns[file] < earliest_plausible_ns:
            return file
    return None
