"""Asks a rank for a trace and moves it to storage, so that training never waits for storage.

``keepstep.run.reporting.tracing`` is the other end.
"""

from __future__ import annotations

import asyncio
import json
import logging
import shutil
import zlib
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path

from keepstep.protocol.node_files import read_rank_json
from keepstep.protocol.status_page import StatusPage
from keepstep.run.reporting.tracing import RESULT
from workers.agent.node_context import NodeContext
from workers.agent.ranks.processes import RankProcesses
from workers.contract.profiles import FOLDER, INTERRUPTED, SUFFIXES, Profile, ProfileState
from workers.storage.folders import LocalFolder, open_folder
from workers.system.background import run_in_thread

_log = logging.getLogger(__name__)
POLL_S = 0.1
# Time limits and the pause between tries, for calls to storage.
ACCEPT_S = 8.0
UPLOAD_S = 600.0
RETRY_S = 10.0
PROBLEM_CHARACTERS = 1000


class ProfileCollector:
    """Takes the profiles of a node's ranks, one at a time for each rank."""

    def __init__(self, context: NodeContext, ranks: RankProcesses) -> None:
        self._context = context
        self._ranks = ranks
        self._busy_ranks: set[int] = set()

    async def accept(self, profile: Profile) -> None:
        """Reserve the rank, and write the profile's record to storage, where the user follows it.

        ``take`` must follow. Raises ValueError if the rank cannot be profiled now.
        """
        if self._status_page(profile) is None:
            raise ValueError(
                f"rank {profile.rank} reports no steps at the moment. "
                "A profile needs a running script that calls run.step()"
            )
        if profile.rank in self._busy_ranks:
            raise ValueError(
                f"rank {profile.rank} is already being profiled. Wait until that profile is ready"
            )
        self._busy_ranks.add(profile.rank)
        try:
            await run_in_thread(self._write_record, profile, limit_s=ACCEPT_S)
        except Exception as error:  # storage libraries raise many types
            self._busy_ranks.discard(profile.rank)
            raise ValueError(self._context.mask.text(_explain_store_failure(error))) from None

    async def take(self, profile: Profile) -> None:
        """Get the trace, store it, and remove it from this node.

        Whether that works or not, write the outcome to the profile's record in storage.
        """
        folder = self._context.tmp / f"trace-{profile.id}"
        link = self._context.shm_files.trace(profile.rank)
        try:
            # The rank finds the folder for its trace through the link.
            folder.mkdir()
            link.unlink(missing_ok=True)
            link.symlink_to(folder)
            if await self._request_trace(profile):
                profile = await run_in_thread(self._store, profile, folder, limit_s=UPLOAD_S)
            else:
                profile = self._mark_failed(profile, INTERRUPTED)
        except Exception as error:
            profile = self._mark_failed(profile, _explain_store_failure(error))
        finally:
            self._busy_ranks.discard(profile.rank)
            link.unlink(missing_ok=True)
            await run_in_thread(lambda: shutil.rmtree(folder, ignore_errors=True))
        while True:  # retry without a limit, because a user is waiting for the outcome
            try:
                return await run_in_thread(self._write_record, profile)
            except Exception as error:
                _log.warning(
                    "cannot record the outcome of profile %s; trying again: %s", profile.id, error
                )
                await asyncio.sleep(RETRY_S)

    def _status_page(self, profile: Profile) -> StatusPage | None:
        """Return the status page of the rank to profile; None if it does not train any more."""
        if self._ranks.generation != profile.generation:
            return None
        return self._ranks.training_status_page(profile.rank)

    async def _request_trace(self, profile: Profile) -> bool:
        """Ask the rank, and return whether it answered before it ended."""
        status_page = self._status_page(profile)
        if status_page is None:
            return False
        status_page.trace_request = True  # the rank clears it when it is done
        while True:
            await asyncio.sleep(POLL_S)
            if not status_page.trace_request or self._status_page(profile) is None:
                return not status_page.trace_request

    def _store(self, profile: Profile, folder: Path) -> Profile:
        """Upload the trace that a rank has left in ``folder``, and return the updated profile."""
        steps, problem = read_rank_json(folder / RESULT, tuple[int | None, str | None])
        # SUFFIXES has the endings of traces in storage. The profiler writes its file uncompressed,
        # so search without ".gz". If the suffix has ".gz", we compress the file during the upload.
        traces = [
            (path, suffix)
            for suffix in SUFFIXES
            for path in folder.rglob(f"*{suffix.removesuffix('.gz')}")
        ]
        if problem:
            return self._mark_failed(profile, problem)
        if not traces:
            remedy = "Check the rank's log, and the disk space on its node"
            return self._mark_failed(profile, f"the profiler wrote no trace. {remedy}")
        path, suffix = traces[0]
        name = profile.id + suffix
        chunks = LocalFolder(path.parent).read(path.name)
        size = self._write_file(name, _gzip_chunks(chunks) if suffix.endswith(".gz") else chunks)
        return replace(profile, state=ProfileState.READY, steps=steps, file=name, bytes=size)

    def _mark_failed(self, profile: Profile, problem: str) -> Profile:
        """Return the profile as failed, with the job's secrets masked in ``problem``."""
        return replace(
            profile,
            state=ProfileState.FAILED,
            problem=self._context.mask.text(problem)[:PROBLEM_CHARACTERS],
        )

    def _write_record(self, profile: Profile) -> None:
        data = json.dumps(asdict(profile), ensure_ascii=False).encode(errors="replace")
        self._write_file(f"{profile.id}.json", iter([data]))

    def _write_file(self, name: str, chunks: Iterator[bytes]) -> int:
        """Write a file to the job's profiles in storage, and return its size in bytes."""
        size, _ = open_folder(self._context.spec.storage_url).child(FOLDER).write(name, chunks)
        return size


def _explain_store_failure(error: Exception) -> str:
    return (
        f"the profile cannot be stored: {str(error) or 'no answer in time'}. "
        "Check the job's storage, and the disk space on the node"
    )


def _gzip_chunks(chunks: Iterator[bytes]) -> Iterator[bytes]:
    packer = zlib.compressobj(level=1, wbits=31)  # 31: with a gzip header
    yield from map(packer.compress, chunks)
    yield packer.flush()
