"""Uploads in storage: ``<root>/<id>/`` has the manifest, the parts, and a summary that says whether
all parts are there.

A part under its final name is whole and verified. All state is in storage, so any server can
continue any upload. An empty file in ``senders/`` notes that a user has sent a part, because
knowing a manifest does not prove having the data.

Nodes join the parts. Object stores cannot append, so the server would write everything twice.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, replace

from keepstep.client.transfer.upload_manifest import (
    MANIFEST,
    PARTS,
    SCHEME,
    UPLOAD_ID,
    UploadManifest,
    matches_upload_id,
    part_checksum,
)
from orchestrator.errors import NotFoundError, RefusedError
from workers.storage.folders import (
    LocalFolder,
    RemoteFolder,
    StorageFull,
    open_folder,
    read_small_file,
)

SUMMARY = "summary.json"
SENDERS = "senders"


@dataclass(frozen=True)
class UploadRecord:
    """The summary of an upload.

    ``updated_at``: Unix seconds.

    The defaults describe the remains of an upload whose deletion was interrupted.
    """

    id: str
    complete: bool = False
    files: int = 0
    bytes: int = 0
    updated_at: float = 0.0


class UploadStore:
    """Stores uploads part by part. Methods raise OSError. Ids must match UPLOAD_ID."""

    def __init__(self, root: str) -> None:
        self._root = root

    def _folder(self, upload_id: str) -> LocalFolder | RemoteFolder:
        return open_folder(self._root).child(upload_id)

    def _receipts(self, upload_id: str, sender: str) -> LocalFolder | RemoteFolder:
        """Return the folder with an empty file for each part that ``sender`` has sent."""
        return self._folder(upload_id).child(SENDERS).child(part_checksum(sender.encode()))

    def announce(
        self,
        upload_id: str,
        data: bytes,
        sender: str | None = None,
        check_size: Callable[[int], None] = lambda size: None,
    ) -> tuple[UploadRecord, list[str]]:
        """Begin, continue or finish an upload. ``data``: its manifest, which lists its parts.

        A client calls this before and after it sends parts. Return the upload and the parts that
        the client must still send. Raises RefusedError.

        ``sender``: a user who must also send the parts that others have stored, to prove that they
        have the data. ``check_size`` gets the bytes of the whole upload before anything is written.
        """
        try:
            manifest = UploadManifest.parse(data)
            if not matches_upload_id(upload_id, data):
                raise ValueError(
                    "the id must end with the first 16 hex digits of its SHA-256; send it again"
                )
        except ValueError as error:
            raise RefusedError("bad_upload", str(error), "manifest") from error
        check_size(manifest.size + len(data))
        folder = self._folder(upload_id)
        stored = {file.name for file in folder.child(PARTS).files()}
        missing = [part for part in dict.fromkeys(manifest.parts) if part not in stored]
        if not missing:
            _write(folder, MANIFEST, data)
            # Remove the partial files of a server that was killed while it wrote.
            for leftover in stored.difference(manifest.parts):
                folder.child(PARTS).remove(leftover)
        upload = UploadRecord(
            upload_id,
            complete=not missing,
            files=len(manifest.files),
            bytes=manifest.size,
            updated_at=time.time(),
        )
        _write(folder, SUMMARY, json.dumps(asdict(upload)).encode())
        # The stored summary counts every stored part. In the answer to a ``sender``, a part is
        # still missing until there is a receipt that this user has sent it.
        if sender is not None:
            sent = stored & {file.name for file in self._receipts(upload_id, sender).files()}
            missing = [part for part in dict.fromkeys(manifest.parts) if part not in sent]
        return replace(upload, complete=not missing), missing

    def put_part(self, upload_id: str, name: str, data: bytes, sender: str | None = None) -> None:
        """Verify and store a part, whose ``name`` is its checksum.

        With a ``sender``, also note that they have sent it. Raises NotFoundError, RefusedError.
        """
        checksum = part_checksum(data)
        if checksum != name:
            raise RefusedError(
                "bad_upload",
                f"the data that arrived has the checksum {checksum}; send it again",
                "checksum",
            )
        if not self.get(upload_id).complete:
            _write(self._folder(upload_id).child(PARTS), name, data)
        # A complete upload takes no new parts, so give a receipt only for a part that it has.
        if sender is not None and self._folder(upload_id).child(PARTS).size(name) is not None:
            _write(self._receipts(upload_id, sender), name, b"")

    def count_stored_bytes(self, upload_id: str) -> int:
        """Return the size of all that has arrived. It may be more than the manifest says."""
        folder = self._folder(upload_id)
        return sum(file.size for file in (*folder.files(), *folder.child(PARTS).files()))

    def get(self, upload_id: str) -> UploadRecord:
        """Return an upload's summary. Raises NotFoundError ``upload_not_found``."""
        upload = self._find(upload_id)
        if upload is None:
            raise NotFoundError(
                "upload_not_found",
                f"upload {upload_id} does not exist; `keepstep upload --list` shows all uploads",
            )
        return upload

    def _find(self, upload_id: str) -> UploadRecord | None:
        try:
            return UploadRecord(**json.loads(read_small_file(self._folder(upload_id), SUMMARY)))
        except FileNotFoundError:  # an interrupted deletion leaves a folder without a summary
            return UploadRecord(upload_id) if self._folder(upload_id).exists() else None

    def all(self) -> list[UploadRecord]:
        """Return all uploads, newest first."""
        uploads = (
            self._find(name)
            for name in open_folder(self._root).folders()
            if re.fullmatch(UPLOAD_ID, name)
        )
        return sorted(filter(None, uploads), key=lambda upload: -upload.updated_at)

    def remove(self, upload_id: str) -> None:
        folder = self._folder(upload_id)
        folder.remove(SUMMARY)  # first, so that no job can start on the rest
        folder.remove_all()

    def remove_incomplete(self, moment: float, needed: Collection[str] = ()) -> list[str]:
        """Remove incomplete uploads that no client has continued since ``moment`` (Unix seconds).

        Return their ids. ``needed``: the URLs of uploads that jobs still refer to, which stay.
        """
        abandoned = [
            upload.id for upload in self.all() if not upload.complete and upload.updated_at < moment
        ]
        abandoned = [upload_id for upload_id in abandoned if SCHEME + upload_id not in needed]
        for upload_id in abandoned:
            self.remove(upload_id)
        return abandoned


def _write(folder: LocalFolder | RemoteFolder, name: str, data: bytes) -> None:
    try:
        folder.write(name, [data])
    except StorageFull as error:
        raise RefusedError(
            "storage_full",
            "the server's storage is full; free some space, then upload again to continue",
        ) from error
