"""``owner.json`` in a job's folder: the job, attempt and generation that may commit checkpoints
there.

A folder belongs to one job forever. Attempt and generation only increase, and older ones can no
longer commit. The file is written atomically; an unreadable one is ignored, because folder names
also keep attempts apart.

Once a job has claimed its folder, a folder without this file counts as a bare mount point.
"""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict, dataclass

from keepstep.state.tree import StateError
from workers.storage.folders import open_folder, read_small_file

OWNER = "owner.json"
_NUMBER_LIMIT = 10**9  # of attempts and generations, as in the names of checkpoints


@dataclass(frozen=True)
class FolderOwner:
    job_id: str
    attempt: int
    generation: int


class Fenced(StateError):
    """The folder belongs to a later attempt or generation, or to another job."""


class NotMounted(OSError):
    """The folder that a job has claimed is not there. Its only argument is the URL."""

    def __str__(self) -> str:
        remedy = (
            "Mount it. If the folder was deleted, restore it or submit the job again. "
            "If only this file was, create it empty"
        )
        return (
            f"{self.args[0]}/{OWNER} is missing, so the storage is probably not mounted. {remedy}"
        )


def has_owner(storage_url: str) -> bool:
    """Return whether the file exists, whatever it holds. Raises OSError."""
    try:
        open_folder(storage_url).open(OWNER).close()  # NFS would answer a stat from its cache
    except (FileNotFoundError, NotADirectoryError):
        return False
    except StateError:  # the job has put something else there
        pass
    return True


def require_mounted(storage_url: str, is_claimed: bool) -> None:
    """Check that a claimed folder still has its owner file. Raises NotMounted, OSError."""
    if is_claimed and not has_owner(storage_url):
        raise NotMounted(storage_url)


def read_owner(storage_url: str) -> FolderOwner | None:
    """Return the folder's owner; None if its file is missing or invalid. Raises OSError."""
    folder = open_folder(storage_url)
    if folder.size(OWNER) is None:
        return None
    # The job can write anything into this file, such as an infinite number or deeply nested JSON.
    # Every way in which reading it can fail on that means that it is invalid.
    with contextlib.suppress(
        ValueError, TypeError, KeyError, OverflowError, RecursionError, StateError
    ):
        record = json.loads(read_small_file(folder, OWNER))
        owner = FolderOwner(
            str(record["job_id"]), int(record["attempt"]), int(record["generation"])
        )
        # Larger numbers would not fit into the names of checkpoints, so they are invalid too.
        if max(abs(owner.attempt), abs(owner.generation)) < _NUMBER_LIMIT:
            return owner
    return None


def claim_ownership(storage_url: str, owner: FolderOwner) -> None:
    """Make ``owner`` the owner of the folder. Raises Fenced, OSError."""
    current = check_ownership(storage_url, owner)
    if current != owner:
        open_folder(storage_url).write(OWNER, [json.dumps(asdict(owner)).encode()])


def check_ownership(storage_url: str, owner: FolderOwner) -> FolderOwner | None:
    """Check that ``owner`` may write in the folder. Return its current owner, if it has one.

    Raises Fenced if another job or a later generation owns it, OSError.
    """
    current = read_owner(storage_url)
    if current is None:
        return None
    if current.job_id != owner.job_id:
        raise Fenced(
            f"{storage_url} belongs to job {current.job_id}, not to {owner.job_id}; "
            "each job needs its own folder: choose another checkpoint.storage, "
            f"or delete {OWNER} there if that job no longer exists"
        )
    if (current.attempt, current.generation) > (owner.attempt, owner.generation):
        raise Fenced(
            f"attempt {owner.attempt}, generation {owner.generation} was replaced by attempt "
            f"{current.attempt}, generation {current.generation}, "
            "so it must not write checkpoints any more"
        )
    return current
