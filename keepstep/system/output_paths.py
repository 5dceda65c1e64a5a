"""Where a file goes if the user may name a file or a folder."""

from __future__ import annotations

import os
from pathlib import Path


def choose_output_file(output: str | os.PathLike[str], default_name: str) -> Path:
    """Return ``output``, or ``default_name`` in it if it is a folder or ends with a slash.

    Pass the user's own text, because ``Path`` drops that slash.
    """
    is_folder = os.path.isdir(output) or not os.path.basename(output)
    return Path(output, default_name) if is_folder else Path(output)
