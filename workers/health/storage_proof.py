"""Proves that a node and the server use the same storage.

One side writes a file with a new name, and the other answers with a second one.

- A copy of the storage lacks the first file, and a read-only mount refuses the second.
- Neither side looks for a name before it exists, so NFS cannot have cached that it is missing.
- The side that begins removes both files. No folder is created, because that would hide a missing
  mount.
"""

import re
import secrets
from collections.abc import Callable
from contextlib import closing, suppress

from workers.health.admission import AdmissionError
from workers.health.child_client import ProbeProcess
from workers.storage.folders import StorageFull, local_path, open_folder
from workers.system.background import BoundedExecutor

ANSWER_S = 20.0  # for each use of the storage
CHILD_S = 3 * ANSWER_S
NONCE_PATTERN = "^[0-9a-f]{32}$"
OTHER_FILES = "node and server do not see the same files there"
FULL = "it is full"
_calls = BoundedExecutor(128)


class StorageUnusable(Exception):
    """This side cannot use the storage. The message says why, as a part of a sentence."""


def challenge_peer(url: str, ask: Callable[[str], str | None]) -> str | None:
    """Return why the other side does not share the storage; None if it does.

    ``ask`` sends a nonce to that side, and returns the result of its ``respond``. Raises
    StorageUnusable, and what ``ask`` raises.
    """
    nonce = secrets.token_hex(16)
    question, reply = _name_files(nonce)
    _call_storage(_write, url, question)
    try:
        their_problem = ask(nonce)
        if their_problem:
            return their_problem
        return None if _call_storage(_exists, url, reply) else OTHER_FILES
    finally:
        with suppress(StorageUnusable):
            _call_storage(_remove, url, question)
            _call_storage(_remove, url, reply)


def respond(url: str, nonce: str) -> str | None:
    """Answer the other side's ``challenge_peer``.

    Return why that is not possible; None: done. Raises ValueError for a malformed nonce.
    """
    question, reply = _name_files(nonce)
    try:
        if not _call_storage(_exists, url, question):
            return OTHER_FILES
        _call_storage(_write, url, reply)
    except StorageUnusable as error:
        return str(error)
    return None


def respond_in_child(url: str, nonce: str) -> str | None:
    """Run ``respond`` in a child process, for a Ray worker that may become a job's agent.

    It must keep neither the node's login nor a thread that hangs.
    """
    with closing(ProbeProcess()) as child:
        child.send("storage_proof.respond", url, nonce)
        why: str | None = child.result(CHILD_S)
    return why


def require_writable(url: str) -> None:
    """Raise StorageUnusable unless the folder exists and takes a file."""
    name, _ = _name_files(secrets.token_hex(16))
    _call_storage(_write, url, name)
    _call_storage(_remove, url, name)


def build_not_shared_error(url: str, why: str) -> AdmissionError:
    if local_path(url) is None:
        remedy = (
            "give KeepStep on this machine the server's credentials and endpoint for that bucket"
        )
    else:
        remedy = (
            "mount it at that path, writable for KeepStep's user, "
            "or give the server a shared folder or a bucket as its storage"
        )
    return AdmissionError(f"the storage {url} is not shared with this machine ({why})", remedy)


def _name_files(nonce: str) -> tuple[str, str]:
    """Return the names of a proof's two files: the question and the reply."""
    if not re.fullmatch(NONCE_PATTERN, nonce):
        raise ValueError("a nonce has 32 hexadecimal digits")
    return f".check-{nonce}", f".check-{nonce}-reply"


def _call_storage[T](function: Callable[[str, str], T], url: str, name: str) -> T:
    """Call ``function(url, name)`` with a time limit. Any error becomes StorageUnusable."""
    try:
        return _calls.wait(function, url, name, limit_s=ANSWER_S)
    except StorageFull as error:
        raise StorageUnusable(FULL) from error
    except Exception as error:  # each kind of storage has its own errors
        why = (
            getattr(error, "strerror", None)
            or str(error).partition("\n")[0]
            or type(error).__name__
        )
        raise StorageUnusable(why[:200]) from error


def _write(url: str, name: str) -> None:
    open_folder(url).write(name, [], make_folder=False)  # empty, so that it fits on a full disk


def _exists(url: str, name: str) -> bool:
    return open_folder(url).size(name) is not None


def _remove(url: str, name: str) -> None:
    open_folder(url).remove(name)
