"""The client's methods for uploads: data that jobs name in ``inputs``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import quote

from keepstep.client.errors import BadInput
from keepstep.client.resources.base import PAGE, BaseClient

if TYPE_CHECKING:
    from keepstep.schemas import Upload


class UploadClient(BaseClient):
    """Creates, lists and deletes uploads."""

    def upload(
        self, path: Path | str, on_progress: Callable[[str, int, int], None] | None = None
    ) -> Upload:
        """Store a folder or a file in the server's storage, and return the upload.

        Its ``input`` is the value for ``inputs`` in a job spec. Sends only what the server lacks,
        so a second call continues the first. Waits 10 minutes for a server that goes away
        meanwhile. ``on_progress`` is called with "reading", "sending" or "waiting", the bytes done,
        and the bytes in all. Raises BadInput.
        """
        from keepstep.client.transfer.upload import send_upload

        return send_upload(lambda: self._server, Path(path), on_progress or (lambda *_: None))

    def uploads(self) -> Sequence[Upload]:
        """Return all uploads, newest first."""
        return [*self._server.iter_items("/uploads", limit=PAGE)]

    def delete_upload(self, upload: str) -> None:
        """Delete an upload by its ``id`` or its ``input``. It cannot be undone."""
        name = upload.removeprefix("upload://")
        # In a URL, an empty name, "." or ".." would lead to another route.
        if not name.strip("."):
            raise BadInput(
                f"{upload!r} is not the id of an upload; `keepstep upload --list` shows them"
            )
        self._server.delete(f"/uploads/{quote(name, safe='')}")
