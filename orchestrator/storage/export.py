"""Exports a model from a checkpoint in storage, as a tar. It reads only that model's arrays.

Each export has a process of its own, because the description of a large job's state takes
gigabytes, and would hold the server's interpreter for a minute. That process prints one line of
JSON, with the tar's size or a problem, and then the tar.
"""

import json
import subprocess
import sys
from collections.abc import Generator
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import astuple
from functools import cache, partial
from io import RawIOBase
from pathlib import Path
from typing import BinaryIO

from keepstep.snapshot.checkpoint_format import FileEntry
from keepstep.snapshot.checkpoints.checkpoint import Checkpoint
from keepstep.snapshot.checkpoints.contents import build_contents
from keepstep.snapshot.checkpoints.export_formats import (
    SUMMARY,
    ExportOptions,
    collect_warnings,
    plan_json,
)
from keepstep.snapshot.checkpoints.local_reader import StoredFiles
from keepstep.state.tree import StateError
from orchestrator.storage.tar_stream import ArchiveStream, stream_tar
from workers.checkpoint.catalog import open_checkpoint_file, open_contents, read_manifest
from workers.storage.confinement import acting_as_job_users, find_job_user
from workers.storage.folders import RemoteFolder, open_folder
from workers.system.unix_users import FileUser

CHUNK = 1 << 20


def stream_export(job_id: str, url: str, options: ExportOptions) -> ArchiveStream:
    """Start an export of a job's checkpoint, which is read with the rights of that job.

    Raises ValueError if that is not possible, and OSError. The chunks raise OSError at damage.
    """
    output = _run_exporter(url, options, find_job_user(job_id))
    answer = json.loads(next(output) or b'{"failure": "the export was killed or has crashed"}')
    if "size" in answer:
        return ArchiveStream(answer["size"], output)
    output.close()
    raise ValueError(answer["refusal"]) if "refusal" in answer else OSError(answer["failure"])


def _run_exporter(url: str, options: ExportOptions, user: FileUser | None) -> Generator[bytes]:
    """Yield the first line of the exporter's output, and then the rest in chunks."""
    # The server of a run of `keepstep launch` has the variables of the training's Python.
    flags = ["-E"] if sys.flags.ignore_environment else []
    order = json.dumps([url, vars(options), user and astuple(user)])
    command = [sys.executable, *flags, "-P", "-m", __name__, order]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline()
            yield from iter(partial(process.stdout.read, CHUNK), b"")
            if process.wait():
                raise OSError(f"the export of {url} has failed with code {process.returncode}")
        finally:
            process.kill()


def plan_archive(url: str, options: ExportOptions) -> ArchiveStream:
    """Return the tar of an export, which this process reads. Raises StateError, OSError."""
    folder = open_folder(url)
    manifest, _ = read_manifest(folder)
    open_once = cache(partial(open_checkpoint_file, folder))

    def seek(file: FileEntry, start: int) -> AbstractContextManager[RawIOBase | BinaryIO]:
        open_once(file).seek(start)
        return nullcontext(open_once(file))

    # An object store reads ahead, so keep its files open for the next arrays.
    is_remote = isinstance(folder, RemoteFolder)
    contents = build_contents(manifest, seek) if is_remote else open_contents(folder, manifest)
    with collect_warnings() as warnings:
        checkpoint = Checkpoint(StoredFiles(contents), options.stage, options.rank)
        files = checkpoint.plan_export(options.part, options.format)
    summary = {"step": manifest.step, "stage": checkpoint.stage, "stages": checkpoint.stages}
    members = [plan_json(SUMMARY, summary | {"warnings": warnings}), *files]
    return stream_tar(f"step-{manifest.step}", members, manifest.committed_at)


def _print_export(url: str, options: ExportOptions) -> None:
    try:
        archive = plan_archive(url, options)
    except Exception as error:  # storage drivers raise anything
        print(json.dumps({"refusal" if isinstance(error, StateError) else "failure": str(error)}))
        return
    print(json.dumps({"size": archive.size}), flush=True)
    try:
        sys.stdout.buffer.writelines(archive.chunks)
    except (StateError, OSError) as error:
        sys.exit(f"cannot export {url}: {error}")


def main() -> None:
    with suppress(OSError):  # if memory runs out, the kernel must not choose the server
        Path("/proc/self/oom_score_adj").write_text("1000")
    url, options, ids = json.loads(sys.argv[1])
    user = FileUser(ids[0], ids[1], tuple(ids[2])) if ids else None
    with acting_as_job_users(lambda _: user):
        _print_export(url, ExportOptions(**options))


if __name__ == "__main__":
    main()
