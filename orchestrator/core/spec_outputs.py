"""The names and paths of ``outputs`` in the job spec. PURE."""

from __future__ import annotations

from pathlib import PurePosixPath
from typing import Annotated

from pydantic import AfterValidator, StringConstraints

from keepstep.client.file_paths import is_plain_path
from orchestrator.core.spec_values import refuse


def _inside_working_dir(path: str) -> str:
    plain = str(PurePosixPath(path))
    if not is_plain_path(plain):
        raise refuse("must be a file or a folder inside the working directory, such as out/model")
    return plain


OutputName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9][A-Za-z0-9_-]*$", max_length=63)]  # no dot: NAME.json is the manifest
OutputPath = Annotated[str, StringConstraints(max_length=1000), AfterValidator(_inside_working_dir)]
