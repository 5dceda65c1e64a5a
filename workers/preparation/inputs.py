"""Makes a job's inputs appear under inputs/NAME, and refuses data that differs from that of the
job's first start.

    <job's folder>/inputs/NAME.json.gz    the record: names, sizes and versions at the first start
    <work>/inputs/NAME                    a link to the data or its mount in a container if it has a
                                          path, else to LINKS/<job>.NAME
    LINKS/<job>.NAME                      a link to <cache>/input-<key>-<number>/files

All nodes may share the working directory, but each has its own cache, at any path. LINKS has the
same path on all of them.

We copy buckets, because their mounts need FUSE and lack POSIX calls. We don't compare contents,
because hashing a corpus at each start would leave the GPUs idle.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import itertools
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from functools import partial
from pathlib import Path
from typing import TypeVar

from keepstep.client.transfer.folder_walk import walk_files
from keepstep.client.transfer.upload_manifest import check_paths
from keepstep.common.formatting.units import format_mib_or_gib
from workers.contract.group_spec import InputSpec
from workers.preparation.cache import ROOT, set_writable
from workers.preparation.context import (
    CHECK_S,
    CannotPrepare,
    ChangedInput,
    PreparationContext,
    UnusableJob,
)
from workers.preparation.input_listing import (
    InputListing,
    decode_listing,
    describe_difference,
    encode_listing,
)
from workers.preparation.input_mounts import list_link_targets
from workers.preparation.input_sources import CopyTask, InputSource, open_input_source
from workers.storage.folders import LocalFolder, Untrusted, open_folder
from workers.system.background import start_thread
from workers.system.descriptors import descriptor_path
from workers.system.private_files import make_private
from workers.system.processes import LINKS
from workers.system.unix_users import user_folder

T = TypeVar("T")
FOLDER = "inputs"  # in the job's folder, and in the working directory
THREADS = 32
SHOW_S = 5.0  # between reports of progress


def prepare_inputs(preparation: PreparationContext, is_first: bool) -> None:
    """Make the job's inputs appear under inputs/NAME.

    ``is_first``: this is the first node. Raises CannotPrepare, and OSError if a disk is full.
    """
    for given in preparation.spec.inputs:
        try:
            _prepare(preparation, given, preparation.work / FOLDER / given.name, is_first)
        except CannotPrepare as error:
            raise type(error)(f"inputs.{given.name}: {error}") from error
        except Exception as error:  # storage libraries raise many types
            if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise CannotPrepare(
                f"inputs.{given.name}: cannot get {given.url}: {type(error).__name__}: {error}"
            ) from error


def _prepare(
    preparation: PreparationContext, given: InputSpec, place: Path, is_first: bool
) -> None:
    preparation.begin(f"checking inputs/{given.name}")
    source = open_input_source(given, preparation.job_variables)
    listing = _checked_listing(preparation, given, source)
    if is_first and preparation.spec.first_generation == 0:
        _compare_with_parent(preparation, given, listing)
    data = source.in_place or _ensure_cached(preparation, given, source, listing)
    preparation.log(
        f"inputs/{given.name} has {len(listing)} files, {format_mib_or_gib(_total(listing))}, "
        f"in {data.resolve()}"
    )
    runtime = preparation.spec.runtime
    targets = (
        list_link_targets(given.name, data)
        if source.in_place and runtime and runtime.image
        else [data]
    )
    try:
        _link(place / data.name if data.is_file() else place, *targets)
    except (FileExistsError, IsADirectoryError, NotADirectoryError, Untrusted) as error:
        raise UnusableJob(
            f"the job's code has its own {FOLDER}/{given.name}; "
            "rename the input, or list that in .keepstepignore"
        ) from error


def _checked_listing(
    preparation: PreparationContext, given: InputSpec, source: InputSource
) -> InputListing:
    """Return the files of an input.

    The first node to get here records them for all nodes and attempts.
    """
    url = preparation.spec.storage_url
    _wait(preparation, [call := start_thread(source.listing)])
    error = call.exception()
    if isinstance(error, PermissionError):
        # Another node has read it, so this one may lack a login.
        kind = UnusableJob if _record(url, given) is None else CannotPrepare
        raise kind(f"cannot read {given.url}: {error}; give the nodes access to it") from error
    listing = call.result()
    recorded = _record(url, given)
    if not listing and recorded is None:
        raise UnusableJob(
            f"{given.url} does not exist or has no files; "
            "correct it, or make it available on all nodes"
        )
    # Another node has seen it, so a disk may not be mounted here.
    if not listing and source.in_place:
        raise CannotPrepare(
            f"{given.url} has no files on this node, but had {len(recorded or ())} at the job's "
            "first start; mount it"
        )
    if recorded is None:
        try:
            check_paths(listing)
        except ValueError as bad:
            raise UnusableJob(f"{bad}; rename it in {given.url}") from bad
        open_folder(url).child(FOLDER).create(_record_name(given), encode_listing(listing))
        recorded = _record(url, given)
    _require_same(given, recorded or {}, listing)
    return listing


def _require_same(given: InputSpec, recorded: InputListing, listing: InputListing) -> None:
    changed = describe_difference(recorded, listing)
    if changed is not None:
        raise ChangedInput(
            f"{given.url} has changed since the job first started: {changed}. "
            "KeepStep does not resume on other data. "
            "Run `keepstep retry` to continue with the data as it is then"
        )


def _record_name(given: InputSpec) -> str:
    return f"{given.name}.json.gz"


def _record(job_url: str, given: InputSpec) -> InputListing | None:
    try:
        return decode_listing(
            b"".join(open_folder(job_url).child(FOLDER).read(_record_name(given)))
        )
    except FileNotFoundError:
        return None


def _compare_with_parent(
    preparation: PreparationContext, given: InputSpec, listing: InputListing
) -> None:
    parent_url = preparation.find_parent_url()
    if (
        parent_url
        and (before := _record(parent_url, given))
        and (changed := describe_difference(before, listing))
    ):
        text = (
            f"inputs.{given.name} differs from that of {parent_url.rpartition('/')[2]}: "
            f"{changed}. This retry uses the new data"
        )
        preparation.log(text)
        preparation.changed_inputs[given.name] = text


def _ensure_cached(
    preparation: PreparationContext, given: InputSpec, source: InputSource, listing: InputListing
) -> Path:
    """Return the link in LINKS to an intact copy."""
    key = hashlib.sha256(given.url.encode(errors="replace") + encode_listing(listing)).hexdigest()[
        :32
    ]
    for number in itertools.count():
        entry = preparation.entry(
            f"input-{key}-{number}",
            f"inputs/{given.name}",
            partial(_copy, preparation, given, source, listing),
        )
        folder = preparation.keep(entry)
        if (
            (folder / "stamp").is_file()
            and (folder / "files").is_dir()
            and (folder / "stamp").read_text() == _stamp(folder / "files")
        ):
            break
        preparation.log(f"a program has changed the copy in {folder}, so this job gets another one")
    links = user_folder(LINKS)
    make_private(links)
    with (links / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for link in links.iterdir():
            if not link.exists():  # the cache has deleted its copy
                link.unlink()
        ours = links / f"{preparation.spec.job_id}.{given.name}"
        _link(ours, folder / "files")
    return ours


def _stamp(folder: Path) -> str:
    """Return a hash that changes with every write. File modes do not stop root."""
    return hashlib.sha256(
        ascii(
            [(path, info.st_size, info.st_mtime_ns) for path, info in walk_files(folder)]
        ).encode()
    ).hexdigest()


def _copy(
    preparation: PreparationContext,
    given: InputSpec,
    source: InputSource,
    listing: InputListing,
    folder: Path,
) -> None:
    check_paths(listing)  # the record proves nothing, because others can write it
    total = _total(listing)
    preparation.cache.evict(total)
    free = shutil.disk_usage(folder).free
    if free < total:
        remedy = f"free some space, or set {ROOT} on the node to a larger disk"
        raise CannotPrepare(
            f"it has {format_mib_or_gib(total)}, but only {format_mib_or_gib(free)} are free in "
            f"{preparation.cache.root}; {remedy}"
        )
    # So that a thread of a failed copy cannot write into the next one.
    into = folder / uuid.uuid4().hex
    for path in listing:
        preparation.check()
        (into / path).parent.mkdir(parents=True, exist_ok=True)
        (into / path).touch()
    try:
        _run(preparation, source.tasks(listing, into), f"copying inputs/{given.name}", total)
    except OSError:
        # A file that changed is the better explanation.
        _require_same(given, listing, source.listing())
        raise
    _require_same(given, listing, source.listing())  # else the copy may mix old and new data
    files = into.rename(folder / "files")
    set_writable(files, False)
    (folder / "stamp").write_text(_stamp(files))


def _run(
    preparation: PreparationContext, tasks: Iterator[CopyTask], doing: str, total: int
) -> None:
    """Run the tasks in parallel, and show their progress. The first error ends all of them."""
    lock, ended, done, shown_at = threading.Lock(), threading.Event(), [0] * THREADS, -SHOW_S

    def work(thread: int) -> None:
        def advance(count: int) -> None:
            done[thread] += count
            if ended.is_set():
                raise CannotPrepare("the copy has ended")

        while not ended.is_set():
            with lock:
                task = next(tasks, None)
            if task is None:
                return
            task(advance)

    def show() -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= SHOW_S:
            shown_at = time.monotonic()
            preparation.begin(
                f"{doing}: {format_mib_or_gib(sum(done))} of {format_mib_or_gib(total)}"
            )

    show()
    try:
        for call in _wait(
            preparation, [start_thread(work, thread) for thread in range(THREADS)], show
        ):
            call.result()
    finally:
        ended.set()


def _wait(
    preparation: PreparationContext,
    calls: Sequence[futures.Future[T]],
    waiting: Callable[[], None] = lambda: None,
) -> set[futures.Future[T]]:
    """Return the finished calls, once all have finished or one has failed.

    Raises like ``check``, even if storage hangs.
    """
    while True:
        finished, running = futures.wait(calls, CHECK_S, futures.FIRST_EXCEPTION)
        if not running or any(call.exception() for call in finished):
            return finished
        preparation.check()
        waiting()


def _link(link: Path, target: Path, *alternatives: Path) -> None:
    """Create or replace a link.

    Other nodes may do the same meanwhile, or read through it. Raises FileExistsError for a real
    file. A link to one of the ``alternatives`` stays, because another node may need it.
    """
    folder = LocalFolder(link.parent)
    folder.make()
    with folder.entered() as handle:
        entry = descriptor_path(handle) / link.name
        with contextlib.suppress(FileExistsError):
            entry.symlink_to(target)
        if not entry.is_symlink():
            raise FileExistsError(link)
        if entry.readlink() not in (target, *alternatives):
            new = entry.with_name(f".{uuid.uuid4().hex}")
            new.symlink_to(target)
            new.replace(entry)


def _total(listing: InputListing) -> int:
    return sum(size for size, _ in listing.values())
