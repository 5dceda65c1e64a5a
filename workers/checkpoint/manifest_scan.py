"""How the server reads a manifest.

Parsing can take 50 times its size, so a large one is only scanned for what the server needs. The
scan relies on the form that KeepStep writes: sorted keys, no spaces, and no user's name as a key.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator
from io import RawIOBase
from typing import Any, BinaryIO

import xxhash

from keepstep.snapshot.formats.checkpoint_format import (
    CHANGED_MANIFEST,
    LARGEST_MANIFEST,
    MANIFEST,
    CheckpointManifest,
    FileEntry,
    IncompatibleCheckpoint,
    check_file_count,
    check_format,
    check_plausible,
    parse_manifest,
)
from keepstep.state.tree import StateError
from workers.checkpoint.external_checkpoints import CheckpointFolder

LARGEST_PARSED = 512 << 10  # bytes
_CHUNK = 256 << 10
_LONGEST_MATCH = 512
_OPENING = re.compile(rb'\{"xxh3":"([0-9a-f]{16})","manifest":')
_OPENING_BYTES = 38
_CLOSING = b"}\n"
_FIELD_OR_FILE = re.compile(
    rb'"(?<=[{,]")(?:'
    rb'(?P<field>attempt|committed_at|elastic|finite|format|generation|job_id|ruined|started_at|step|world_size)":'
    rb'(?P<value>[\w".+-]{1,66})(?=[,}])'
    rb'|bytes":(?P<bytes>\d{1,19}),"index_bytes":\d{1,19},"index_xxh3":"\w{0,16}",'
    rb'"name":"(?P<name>[\w.-]{1,51})","node":\d{1,19},"xxh3":"(?P<xxh3>\w{16})"\})'
)


def scan_manifest(folder: CheckpointFolder) -> tuple[CheckpointManifest, int]:
    """Read a manifest with little memory, and return it with its size in bytes.

    A large one is only scanned, so the result lacks its nodes and the places of the
    files' indexes. Raises StateError, OSError.
    """
    with folder.open(MANIFEST) as file:
        size = file.seek(0, os.SEEK_END)
        if size > LARGEST_MANIFEST:
            raise StateError(
                f"{MANIFEST} has more than {LARGEST_MANIFEST} bytes, so KeepStep did not write it"
            )
        file.seek(0)
        if size <= LARGEST_PARSED:
            return parse_manifest(b"".join(_read_chunks(file, size))), size
        try:
            return _build_manifest(_find_matches(_read_body(file, size))), size
        except (ValueError, KeyError, TypeError) as error:
            raise StateError(f"cannot read the manifest: {error!a:.200}") from error


def _read_chunks(file: RawIOBase | BinaryIO, size: int) -> Iterator[bytes]:
    """Yield the next ``size`` bytes of the file, or fewer if it ends."""
    while size and (chunk := file.read(min(size, _CHUNK))):
        size -= len(chunk)
        yield chunk


def _read_body(file: RawIOBase | BinaryIO, size: int) -> Iterator[bytes]:
    """Yield the manifest's JSON without its envelope, ``{"xxh3":"...","manifest":`` and ``}``.

    ``size`` is that of the whole file. Raises StateError at the end if the checksum is wrong.
    """
    start = b"".join(_read_chunks(file, _OPENING_BYTES))
    if not start.lstrip().startswith(b"{"):
        raise ValueError("it is not a JSON object")
    opening = _OPENING.fullmatch(start)
    if opening is None:  # if it was only reformatted, nodes can still restore it
        raise IncompatibleCheckpoint(
            f"the server reads a manifest of over {LARGEST_PARSED} bytes only in the form that "
            "KeepStep wrote. Put the original file back"
        )
    digest = xxhash.xxh3_64()
    for chunk in _read_chunks(file, size - _OPENING_BYTES - len(_CLOSING)):
        digest.update(chunk)
        yield chunk
    expected_checksum = opening[1].decode()
    if digest.hexdigest() != expected_checksum or file.read(len(_CLOSING)) != _CLOSING:
        raise StateError(CHANGED_MANIFEST)


def _find_matches(chunks: Iterable[bytes]) -> Iterator[re.Match[bytes]]:
    """Yield each field and file entry in a manifest's text, even if it spans two chunks."""
    text = b""
    for chunk in chunks:
        text += chunk
        last_match_end = 0
        for match in _FIELD_OR_FILE.finditer(text):
            last_match_end = match.end()
            yield match
        # Keep only the tail in which a match may have begun.
        text = text[max(last_match_end, len(text) - _LONGEST_MATCH) :]


def _build_manifest(matches: Iterable[re.Match[bytes]]) -> CheckpointManifest:
    """Assemble a manifest from the matches of ``_FIELD_OR_FILE``, and validate it."""
    fields: dict[str, Any] = {}
    files = []
    for match in matches:
        # A match is either a file's entry or a top-level field.
        if match["field"] is None:
            files.append(
                FileEntry(match["name"].decode(), int(match["bytes"]), match["xxh3"].decode())
            )
            check_file_count(len(files))
            continue
        name = match["field"].decode()
        if name in fields:
            raise ValueError(f"it has {name} twice")
        fields[name] = json.loads(match["value"])
    check_format(fields["format"])
    manifest = CheckpointManifest(**fields, nodes=[], files=files)
    check_plausible(manifest)
    return manifest
