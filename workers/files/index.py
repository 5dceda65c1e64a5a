"""The format of ``files/`` in an object store.

That folder holds what a job's scripts wrote to ``work/`` and ``saved/`` on their nodes. Each
version of a file is an object of its own in ``files/data/``. Each node writes one index,
``files/<id>.json``, after the objects that it names. So nodes never overwrite each other, and an
interrupted upload is never visible. The newest version of a path counts.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Annotated

from pydantic import Field, TypeAdapter

from keepstep.common.validation.file_paths import is_plain_path
from keepstep.state.tree import StateError
from workers.files.script_files import SCRIPT_TOPS
from workers.storage.folders import RemoteFolder, open_folder

FOLDER = "files"
DATA = "data"
INDEX_BYTES = 256 << 20
# (attempt, generation): an attempt may repeat numbers that the server never learned of.
FileGeneration = tuple[int, int]
NEVER = (0, -1)


@dataclass(frozen=True)
class FileVersion:
    """One version of a file or a link. With neither ``data`` nor ``link``, it is a deletion."""

    generation: FileGeneration
    written_ns: int  # decides between nodes in one generation, as on a shared disk
    data: Annotated[str, Field(pattern="^[0-9a-f]{32}$")] | None = None  # name of its object
    bytes: Annotated[int, Field(ge=0, lt=2**53)] = 0
    xxh3: Annotated[str, Field(pattern="^([0-9a-f]{16})?$")] = ""
    mode: int = 0
    link: str | None = None
    whole: bool = True  # False: its writer may have been killed half-way

    @property
    def age_key(self) -> tuple[FileGeneration, int, str]:
        """A sort key that is greater for the newer of two versions."""
        return self.generation, self.written_ns, self.data or ""


@dataclass
class MirrorIndex:
    """An index of the file versions in an object store.

    ``unfinished``: paths whose newest content could not be copied in ``generation``, because a
    process was writing them.
    """

    generation: FileGeneration = NEVER
    versions: dict[str, FileVersion] = field(default_factory=dict)
    unfinished: list[str] = field(default_factory=list)

    def dumps(self) -> bytes:
        return json.dumps(asdict(self)).encode()


_INDEX = TypeAdapter(MirrorIndex)


def files_folder(storage_url: str) -> RemoteFolder:
    folder = open_folder(storage_url).child(FOLDER)
    assert isinstance(folder, RemoteFolder), (
        "on a shared disk, scripts write to the job's folder itself"
    )
    return folder


def read_indexes(files: RemoteFolder, limit_bytes: int = sys.maxsize) -> list[MirrorIndex]:
    """Return all indexes.

    Raises StateError if one is damaged or all exceed ``limit_bytes``, and the errors of storage.
    """
    listed = [file for file in files.files() if file.name.endswith(".json")]
    if sum(file.size for file in listed) > limit_bytes:
        raise StateError(
            f"the lists in {files.url} exceed {limit_bytes >> 20} MiB; "
            "let the job write fewer files, or use `outputs`"
        )
    indexes = []
    for file in listed:
        data = files.read_at_once(file, min(limit_bytes, INDEX_BYTES))
        try:
            indexes.append(_INDEX.validate_json(data))
        except ValueError:
            raise StateError(f"{files.url}/{file.name} is damaged") from None
    return indexes


def find_newest_versions(indexes: Iterable[MirrorIndex]) -> dict[str, FileVersion]:
    """Return the newest version of each path.

    Ignores paths outside of SCRIPT_TOPS, because a job can write to its storage.
    """
    pairs = [
        (path, version)
        for index in indexes
        for path, version in index.versions.items()
        if is_plain_path(path) and path.split("/")[0] in SCRIPT_TOPS
    ]
    # The newest version of a path comes last, and so replaces the others in the dict.
    return dict(sorted(pairs, key=lambda pair: pair[1].age_key))
