"""The libraries still use the private names that KeepStep reads only if they exist. A renamed one would raise no error."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

from keepstep.patches import list_patches

IN_SOURCES = [(file, names) for patch in list_patches() for file, names in patch.needs.items() if "/" in file]


@pytest.mark.parametrize(("file", "names"), IN_SOURCES)
def test_the_library_has_its_optional_names(file: str, names: str) -> None:
    package, _, path = file.partition("/")
    source = (Path(find_spec(package).origin).parent / path).read_text()
    assert [name for name in names.split() if not re.search(rf"\b{re.escape(name)}\b", source)] == []
