"""Reads a job's bundle, and unpacks it as the ranks' working directory.

The directory appears completely or not at all: we unpack beside it, then rename. Other nodes and
later attempts reuse it, with everything that the script has written there. The server has checked
the bundle's entries, and zipfile never writes outside of the target.
"""

import contextlib
import hashlib
import io
import os
import re
import shutil
import tempfile
import uuid
import zipfile
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import IO

from dotenv.parser import parse_stream

from keepstep.common.secret_files import is_env_file
from keepstep.system.nfs import revalidate
from workers.files.tree import UNPACKED, locate_file, walk_files
from workers.preparation.context import CannotPrepare, UnusableJob
from workers.preparation.scripts import prepare_program
from workers.storage.folders import LocalFolder, explain_refusal, local_path
from workers.system.descriptors import descriptor_path
from workers.system.private_files import explain_planted, make_private, make_storage_folder
from workers.system.processes import USERS_TMP
from workers.system.unix_users import user_folder

EVERYTHING = (".",)
MAX_ENV_FILE_CHARACTERS = 64 * 1024


def open_bundle(source: Path | IO[bytes]) -> zipfile.ZipFile:
    """Open a bundle for reading.

    Info-ZIP writes names in UTF-8 without saying so, and zipfile would garble them.
    """
    try:
        return zipfile.ZipFile(source, metadata_encoding="utf-8")
    except UnicodeDecodeError:
        return zipfile.ZipFile(source)


@contextlib.contextmanager
def _open_entries(
    url: str | None, paths: Collection[str]
) -> Iterator[list[tuple[zipfile.ZipFile, zipfile.ZipInfo]]]:
    """Open the bundle, and yield its entries at or below ``paths``, each with the open bundle.

    A bundle in an object store is downloaded first. Raises UnusableJob, OSError.
    """
    if url is None or not paths:
        yield []
        return
    try:
        with contextlib.ExitStack() as stack:
            path = local_path(url)
            source: Path | IO[bytes] | None = path and revalidate(path)
            if source is None:
                import fsspec

                source = stack.enter_context(tempfile.TemporaryFile())
                with fsspec.open(url, "rb") as remote:
                    shutil.copyfileobj(remote, source)
            bundle = stack.enter_context(open_bundle(source))
            folders = tuple(f"{path}/" for path in paths)
            yield [
                (bundle, entry)
                for entry in bundle.infolist()
                if "." in paths or f"{entry.filename}/".startswith(folders)
            ]
    except (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError) as error:
        raise UnusableJob(f"cannot unpack the bundle: {error}") from error


def unpack_bundle(url: str | None, into: Path, paths: Collection[str] = EVERYTHING) -> None:
    """Unpack the files at or below ``paths``, with their modes. Raises UnusableJob, OSError."""
    with _open_entries(url, paths) as entries:
        for bundle, entry in entries:
            target = Path(bundle.extract(entry, into))
            mode = (entry.external_attr >> 16) & 0o777  # zip keeps Unix modes in the upper bits
            if target.is_file():
                # Mode 0 means that the zip has stored none. The owner may always read and write.
                executable = 0o100 if prepare_program(target) else 0
                os.chmod(target, (mode or 0o644) | executable | 0o600)


def list_bundle(url: str | None) -> list[PurePosixPath]:
    """Return the paths of the job's code. Raises UnusableJob, OSError."""
    with _open_entries(url, EVERYTHING) as entries:
        return [PurePosixPath(entry.filename) for _, entry in entries]


def hash_bundle_paths(url: str | None, paths: Collection[str]) -> str:
    """Return a SHA-256 of what ``unpack_bundle`` would write. Raises like it."""
    total_hash = hashlib.sha256()
    with _open_entries(url, paths) as entries:
        for bundle, entry in sorted(entries, key=lambda pair: pair[1].filename):
            with bundle.open(entry) as file:
                content_hash = hashlib.file_digest(file, "sha256").digest()  # type: ignore[call-overload]
            total_hash.update(
                repr((entry.filename, entry.external_attr >> 16, content_hash)).encode()
            )
    return total_hash.hexdigest()


def read_env_files(url: str | None) -> list[tuple[str, str]]:
    """Return the names and values in a bundle's env files. Raises like ``unpack_bundle``."""
    variables = []
    with _open_entries(url, EVERYTHING) as entries:
        for bundle, entry in entries:
            if is_env_file(entry.filename):
                with io.TextIOWrapper(bundle.open(entry), "utf-8-sig", "replace") as file:
                    # A script that prints the file also shows the lines that are commented out.
                    text = re.sub(r"(?m)^[# \t]+", "", file.read(MAX_ENV_FILE_CHARACTERS))
                lines = parse_stream(io.StringIO(text))
                variables += [(line.key, line.value) for line in lines if line.key and line.value]
    return variables


PLACEHOLDERS = (".gitkeep", ".gitignore", ".keep")  # they only make git keep a folder


class StorageRefused(CannotPrepare):
    """The job may not create its folder.

    One node cannot tell a wrong path from its own broken mount.
    """


def job_home(storage_url: str, job_id: str) -> Path:
    """Return the job's own folder.

    If its storage is an object store, that is a folder for temporary files.
    """
    return local_path(storage_url) or user_folder(USERS_TMP) / job_id


def prepare_working_dir(
    storage_url: str, job_id: str, bundle_url: str | None, outputs: Iterable[str] = ()
) -> Path:
    """Create or find the working directory, and check that it does not hide ``keepstep``.

    ``outputs``: the paths of the job's outputs. Raises CannotPrepare, UnusableJob.
    """
    home = job_home(storage_url, job_id)
    work = home / "work"
    try:
        if local_path(storage_url) is None:  # the folder is in /tmp, where all users can write
            make_private(home.parent)
        _make_home(home, storage_url)
        # If another user has made this folder first, the job would run that user's code.
        ownership_problem = explain_planted(home)
        if ownership_problem:
            raise UnusableJob(f"{ownership_problem}; choose another storage")
        folder = LocalFolder(home)
        if folder.stat("work") is None:
            _unpack_work(folder, bundle_url, outputs)
        # This folder is for the script's own checkpoints. The handle keeps us from following links.
        with folder.entered() as handle, contextlib.suppress(FileExistsError):
            os.mkdir("saved", dir_fd=handle)
    except OSError as error:
        raise CannotPrepare(f"cannot create the working directory {work}: {error}") from error
    for name in ("keepstep", "keepstep.py"):
        if (work / name).exists():
            raise UnusableJob(
                f"the bundle holds {name!r}, which would hide the package that scripts import; "
                "rename it"
            )
    return work


def _unpack_work(home: LocalFolder, bundle_url: str | None, outputs: Iterable[str]) -> None:
    """Unpack the code under a temporary name, then rename it to ``work``."""
    temporary_name = f".work.{uuid.uuid4().hex}"
    unpacked = home.child(temporary_name)
    with home.entered() as handle:
        os.mkdir(temporary_name, dir_fd=handle)
    try:
        with unpacked.entered() as handle:
            unpack_bundle(bundle_url, descriptor_path(handle))
        _clear_outputs(unpacked, outputs)
        # The time of this empty file separates the code from the files that the job writes later.
        home.open(UNPACKED, "ab").close()
        home.rename(temporary_name, "work")
    except OSError:
        if home.stat("work") is None:  # another node may have been faster
            raise
    finally:
        unpacked.remove_all()


def _make_home(home: Path, storage_url: str) -> None:
    """Create the job's folder. Raises StorageRefused if its storage forbids that, else OSError."""
    try:
        make_storage_folder(home)
    except OSError as error:
        # With an object store, the folder is in /tmp, so the storage is not to blame.
        if local_path(storage_url) is not None and (refusal := explain_refusal(storage_url, error)):
            raise StorageRefused(refusal) from error
        raise


def _clear_outputs(code: LocalFolder, outputs: Iterable[str]) -> None:
    """Make sure that no file of the code can pass for a result.

    Remove placeholders at the outputs' paths. Raises UnusableJob for any other file there.
    """
    paths = [path for top in outputs for path, _ in walk_files(code, top)]
    for path in paths:
        if os.path.basename(path) not in PLACEHOLDERS:
            raise UnusableJob(
                f"outputs: the job's code already has {path}, which would pass for a result; "
                "list it in .keepstepignore"
            )
        folder, name = locate_file(code, path)
        folder.remove(name)


def saved_folder(work: Path) -> Path:
    """Return KEEPSTEP_CHECKPOINT_DIR, where scripts keep the files that they save themselves."""
    return work.parent / "saved"


def trust_repository(work: Path, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that git needs, beside ``variables``, to accept the job's repository.

    The job's user has unpacked it. But storage may show another owner, as NFS does for root.
    """
    with contextlib.suppress(OSError):
        if (work / ".git").stat().st_uid != os.geteuid():
            # This is how `git -c` passes settings on. It leaves GIT_CONFIG_COUNT to the job.
            path = os.path.realpath(work).replace("'", r"'\''")
            settings = f"{variables.get('GIT_CONFIG_PARAMETERS', '')} 'safe.directory={path}'"
            return {"GIT_CONFIG_PARAMETERS": settings.strip()}
    return {}


def find_missing_files(work: Path, names: Sequence[str]) -> tuple[str, ...]:
    """Return the files that do not exist or cannot be checked. Relative names start at ``work``."""
    return tuple(name for name in names if not os.path.exists(revalidate(work / name)))
