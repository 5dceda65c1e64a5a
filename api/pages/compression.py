"""Compresses content that many requests share.

It must hold no secret, because the compressed size can reveal one (BREACH).
"""

from __future__ import annotations

import gzip
import hashlib

from fastapi import Request, Response


class CompressedContent:
    """Content that is compressed and hashed once."""

    def __init__(self, content: bytes, media_type: str) -> None:
        self.version = hashlib.sha256(content).hexdigest()[:16]
        self._gzipped = gzip.compress(content, compresslevel=4)
        self._media_type = media_type

    def response(self, request: Request, headers: dict[str, str]) -> Response:
        """Return the content, or 304 if the client already has it."""
        headers = {**headers, "ETag": f'W/"{self.version}"', "Vary": "Accept-Encoding"}
        if self.version in request.headers.get("if-none-match", ""):
            return Response(None, 304, headers)
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(
                self._gzipped, 200, {**headers, "Content-Encoding": "gzip"}, self._media_type
            )
        return Response(gzip.decompress(self._gzipped), 200, headers, self._media_type)
