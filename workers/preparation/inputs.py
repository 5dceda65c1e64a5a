"""Makes a job's inputs appear under inputs/NAME, and refuses data whose files of the job's first
start are gone or changed.

    <job's folder>/inputs/NAME.json.gz    the record: names, sizes and versions at the first start
    <work>/inputs/NAME                    a link to the data or its mount in a container if it has a
                                          path, else to LINKS/<job>.NAME
    LINKS/<job>.NAME                      a link to <cache>/input-<key>-<number>/files

All nodes may share the working directory, but each has its own cache, at any path. LINKS has the
same path on all of them.

We copy buckets, because their mounts need FUSE and lack POSIX calls. We don't compare contents,
because hashing a corpus at each start would leave the GPUs idle.
"""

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

from keepstep.common.formatting import format_mib_or_gib
from keepstep.protocol.node_files import read_job_text
from keepstep.protocol.reasons import EventReason
from workers.contract.group_spec import InputSpec
from workers.preparation.cache import ROOT, set_writable
from workers.preparation.context import (
    CHECK_S,
    CannotPrepare,
    ChangedInput,
    PreparationContext,
    UnusableJob,
)
from workers.preparation.input_mounts import list_link_targets
from workers.preparation.input_sources import (
    CopyTask,
    InputListing,
    InputSource,
    check_paths,
    decode_listing,
    describe_difference,
    encode_listing,
    open_input_source,
    walk_files,
)
from workers.storage.folders import LocalFolder, Untrusted, open_folder
from workers.system.background import start_thread
from workers.system.descriptors import descriptor_path
from workers.system.private_files import make_private
from workers.system.processes import LINKS
from workers.system.unix_users import user_folder

FOLDER = "inputs"  # in the job's folder, and in the working directory
THREADS = 32
SHOW_S = 5.0  # between reports of progress


def prepare_inputs(preparation: PreparationContext, is_first: bool) -> None:
    """Make the job's inputs appear under inputs/NAME.

    ``is_first``: this is the first node. Raises CannotPrepare, and OSError if a disk is full.
    """
    for job_input in preparation.spec.inputs:
        try:
            _prepare_input(
                preparation, job_input, preparation.work / FOLDER / job_input.name, is_first
            )
        except CannotPrepare as error:
            raise type(error)(f"inputs.{job_input.name}: {error}") from error
        except Exception as error:  # storage libraries raise many types
            if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                raise  # the caller frees the cache's disk
            raise CannotPrepare(
                f"inputs.{job_input.name}: cannot get {job_input.url}: "
                f"{type(error).__name__}: {error}"
            ) from error


def _prepare_input(
    preparation: PreparationContext, job_input: InputSpec, link: Path, is_first: bool
) -> None:
    """Check one input, copy it to the cache unless it is used in place, and link to it."""
    preparation.begin(f"checking inputs/{job_input.name}")
    source = open_input_source(job_input, preparation.job_variables)
    listing = _list_and_check(preparation, job_input, source)
    # Once per job, tell the user if a retry has other data than the job that it retries.
    if is_first and preparation.spec.first_generation == 0:
        _compare_with_parent(preparation, job_input, listing)
    data_path = source.in_place or _ensure_cached(preparation, job_input, source, listing)
    preparation.log(
        f"inputs/{job_input.name} has {len(listing)} files, "
        f"{format_mib_or_gib(_total_bytes(listing))}, in {data_path.resolve()}"
    )
    runtime = preparation.spec.runtime
    is_mounted_in_container = source.in_place and runtime and runtime.image
    # A container may see the data at another path than the node does. Then there can be several
    # valid targets, the best first.
    targets = [data_path]
    if is_mounted_in_container:
        targets = list_link_targets(job_input.name, data_path)
    try:
        if data_path.is_file():  # a single file appears inside inputs/NAME
            link /= data_path.name
        _make_link(link, *targets)
    except (FileExistsError, IsADirectoryError, NotADirectoryError, Untrusted) as error:
        raise UnusableJob(
            f"the job's code has its own {FOLDER}/{job_input.name}; "
            "rename the input, or list that in .keepstepignore"
        ) from error


def _list_and_check(
    preparation: PreparationContext, job_input: InputSpec, source: InputSource
) -> InputListing:
    """Return an input's files of the job's first start. Raises ChangedInput if any has changed.

    The first node to get here records them for all nodes and attempts.
    """
    url = preparation.spec.storage_url
    # List in a thread, so that the time limit holds even if storage hangs.
    call = start_thread(source.listing)
    _wait_for_calls(preparation, [call])
    error = call.exception()
    if isinstance(error, PermissionError):
        # A record proves that some node was able to read the input. Then perhaps only this node
        # lacks a login, so we blame the node (CannotPrepare) and not the job (UnusableJob).
        error_class = UnusableJob if _read_record(url, job_input) is None else CannotPrepare
        raise error_class(
            f"cannot read {job_input.url}: {error}; give the nodes access to it"
        ) from error
    listing = call.result()
    recorded = _read_record(url, job_input)
    if not listing and recorded is None:
        raise UnusableJob(
            f"{job_input.url} does not exist or has no files; "
            "correct it, or make it available on all nodes"
        )
    # Another node has seen files at this path, so its disk may not be mounted here.
    if not listing and source.in_place:
        raise CannotPrepare(
            f"{job_input.url} has no files on this node, but had {len(recorded or ())} "
            "at the job's first start; mount it"
        )
    if recorded is None:
        try:
            check_paths(listing)
        except ValueError as bad_name:
            raise UnusableJob(f"{bad_name}; rename it in {job_input.url}") from bad_name
        open_folder(url).child(FOLDER).create(_record_name(job_input), encode_listing(listing))
        recorded = _read_record(url, job_input)  # another node may have been faster
    recorded = recorded or listing
    _require_same(job_input, recorded, listing)
    return recorded


def find_input_change(
    preparation: PreparationContext, job_input: InputSpec
) -> tuple[EventReason, str] | None:
    """Return the event for an input that differs from the job's first start.

    Raises the errors of storage.
    """
    source = open_input_source(job_input, preparation.job_variables)
    recorded = _read_record(preparation.spec.storage_url, job_input)
    if recorded is None:  # the storage is not mounted
        return None
    try:
        listing = source.listing()
        # A file that is gone or changed matters more than a new one.
        difference = _describe_loss(recorded, listing) or describe_difference(recorded, listing)
    except UnusableJob as damage:
        difference = str(damage)
    if difference is None:
        return None
    text = f"inputs.{job_input.name} has changed since the job first started: {difference}"
    if not source.in_place:
        return EventReason.NOTICE, f"{text}. The script reads the node's copy of the old data"
    return EventReason.STATE_CHANGED, (
        f"{text}. If the script reads that file, the restart may repeat or miss samples. "
        "Keep inputs unchanged while a job runs"
    )


def _describe_loss(recorded: InputListing, listing: InputListing) -> str | None:
    """Name a ``recorded`` file that is gone or has changed. New files don't count."""
    still_there = {path: listing[path] for path in recorded.keys() & listing.keys()}
    return describe_difference(recorded, still_there)


def _require_same(job_input: InputSpec, recorded: InputListing, listing: InputListing) -> None:
    """Raise ChangedInput if a ``recorded`` file is gone or has changed."""
    if changed := _describe_loss(recorded, listing):
        raise ChangedInput(
            f"{job_input.url} has changed since the job first started: {changed}. "
            "KeepStep does not resume on other data. "
            "Run `keepstep retry` to continue with the data as it is then"
        )


def _record_name(job_input: InputSpec) -> str:
    return f"{job_input.name}.json.gz"


def _read_record(job_url: str, job_input: InputSpec) -> InputListing | None:
    """Return an input's listing from the job's first start; None if there is none yet."""
    try:
        return decode_listing(
            b"".join(open_folder(job_url).child(FOLDER).read(_record_name(job_input)))
        )
    except FileNotFoundError:
        return None


def _compare_with_parent(
    preparation: PreparationContext, job_input: InputSpec, listing: InputListing
) -> None:
    """In a retry, tell the user if an input differs from that of the retried job."""
    parent_url = preparation.find_parent_url()
    parent_listing = _read_record(parent_url, job_input) if parent_url else None
    if not parent_url or not parent_listing:
        return
    difference = describe_difference(parent_listing, listing)
    if difference:
        text = (
            f"inputs.{job_input.name} differs from that of {parent_url.rpartition('/')[2]}: "
            f"{difference}. This retry uses the new data"
        )
        preparation.log(text)
        preparation.changed_inputs[job_input.name] = text


def _ensure_cached(
    preparation: PreparationContext,
    job_input: InputSpec,
    source: InputSource,
    listing: InputListing,
) -> Path:
    """Make sure that the cache has an intact copy of an input. Return the job's link to it."""
    content = job_input.url.encode(errors="replace") + encode_listing(listing)
    key = hashlib.sha256(content).hexdigest()[:32]
    # If a copy has been changed, other jobs may still use it. So we make a new one under the next
    # number.
    for number in itertools.count():
        entry = preparation.use_cache_entry(
            f"input-{key}-{number}",
            f"inputs/{job_input.name}",
            partial(_copy_into_cache, preparation, job_input, source, listing),
        )
        folder = preparation.keep(entry)
        if _is_copy_intact(folder):
            break
        preparation.log(f"a program has changed the copy in {folder}, so this job gets another one")
    links = user_folder(LINKS)
    make_private(links)
    # All jobs of this user share the folder of links, and each removes the dead ones.
    with (links / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for link in links.iterdir():
            if not link.exists():  # the cache has deleted its copy
                link.unlink()
        job_link = links / f"{preparation.spec.job_id}.{job_input.name}"
        _make_link(job_link, folder / "files")
    return job_link


def _is_copy_intact(folder: Path) -> bool:
    """Return whether no program has changed a copy in the cache. File modes do not stop root."""
    stamp = folder / "stamp"
    files = folder / "files"
    return stamp.is_file() and files.is_dir() and read_job_text(stamp) == _hash_file_stamps(files)


def _hash_file_stamps(folder: Path) -> str:
    """Return a hash that changes with every write in a folder."""
    stamps = [(path, info.st_size, info.st_mtime_ns) for path, info in walk_files(folder)]
    return hashlib.sha256(ascii(stamps).encode()).hexdigest()


def _copy_into_cache(
    preparation: PreparationContext,
    job_input: InputSpec,
    source: InputSource,
    listing: InputListing,
    folder: Path,
) -> None:
    """Copy the listed files to ``folder/files``, make them read-only, and record their stamp."""
    # No name may lead out of the folder. That the listing equals the job's record proves nothing,
    # because others can write the record.
    check_paths(listing)
    total_bytes = _total_bytes(listing)
    preparation.cache.evict(total_bytes)
    free_bytes = shutil.disk_usage(folder).free
    if free_bytes < total_bytes:
        remedy = f"free some space, or set {ROOT} on the node to a larger disk"
        raise CannotPrepare(
            f"it has {format_mib_or_gib(total_bytes)}, but only {format_mib_or_gib(free_bytes)} "
            f"are free in {preparation.cache.root}; {remedy}"
        )
    # The name is random, so that a thread of a failed copy cannot write into the next one.
    into = folder / uuid.uuid4().hex
    # The tasks expect that all files exist, and are empty.
    for path in listing:
        preparation.check()
        (into / path).parent.mkdir(parents=True, exist_ok=True)
        (into / path).touch()
    try:
        _run_copy_tasks(
            preparation,
            source.tasks(listing, into),
            f"copying inputs/{job_input.name}",
            total_bytes,
        )
    except OSError:
        # If the input has changed meanwhile, report that instead: it is the better explanation.
        _require_same(job_input, listing, source.listing())
        raise
    # If the input has changed during the copy, the copy may mix old and new data.
    _require_same(job_input, listing, source.listing())
    files = into.rename(folder / "files")
    set_writable(files, writable=False)
    (folder / "stamp").write_text(_hash_file_stamps(files))


def _run_copy_tasks(
    preparation: PreparationContext, tasks: Iterator[CopyTask], doing: str, total_bytes: int
) -> None:
    """Run the tasks in parallel, and show their progress. The first error ends all of them."""
    tasks_lock = threading.Lock()
    ended = threading.Event()
    bytes_by_thread = [0] * THREADS
    shown_at = -SHOW_S

    # Each thread takes tasks until none is left. A task calls ``advance`` with the bytes that it
    # has copied, which also stops it once the copy has ended.
    def work(thread: int) -> None:
        def advance(count: int) -> None:
            bytes_by_thread[thread] += count
            if ended.is_set():
                raise CannotPrepare("the copy has ended")

        while not ended.is_set():
            with tasks_lock:
                task = next(tasks, None)
            if task is None:
                return
            task(advance)

    def show_progress() -> None:
        nonlocal shown_at
        if time.monotonic() - shown_at >= SHOW_S:
            shown_at = time.monotonic()
            copied = format_mib_or_gib(sum(bytes_by_thread))
            preparation.begin(f"{doing}: {copied} of {format_mib_or_gib(total_bytes)}")

    show_progress()
    try:
        calls = [start_thread(work, thread) for thread in range(THREADS)]
        for call in _wait_for_calls(preparation, calls, show_progress):
            call.result()  # raises its error
    finally:
        ended.set()


def _wait_for_calls[T](
    preparation: PreparationContext,
    calls: Sequence[futures.Future[T]],
    waiting: Callable[[], None] = lambda: None,
) -> set[futures.Future[T]]:
    """Return the finished calls, once all have finished or one has failed.

    Every ``CHECK_S``, it calls ``waiting`` and checks the preparation. So even if storage hangs, it
    raises UnusableJob at the time limit, and CannotPrepare once the job has left this node.
    """
    while True:
        finished, running = futures.wait(calls, CHECK_S, futures.FIRST_EXCEPTION)
        if not running or any(call.exception() for call in finished):
            return finished
        preparation.check()
        waiting()


def _make_link(link: Path, target: Path, *alternatives: Path) -> None:
    """Create or replace a link. Other nodes may do the same meanwhile, or read through it.

    A link to one of the ``alternatives`` stays, because another node may need it. Raises
    FileExistsError for a real file.
    """
    folder = LocalFolder(link.parent)
    folder.make()
    # Work through a handle of the folder, and with only the job's rights.
    with folder.entered() as handle:
        entry = descriptor_path(handle) / link.name
        with contextlib.suppress(FileExistsError):
            entry.symlink_to(target)
        if not entry.is_symlink():
            raise FileExistsError(link)
        if entry.readlink() not in (target, *alternatives):
            # Replace the link with a rename, so that readers never find it missing.
            new = entry.with_name(f".{uuid.uuid4().hex}")
            new.symlink_to(target)
            new.replace(entry)


def _total_bytes(listing: InputListing) -> int:
    return sum(size for size, _ in listing.values())
