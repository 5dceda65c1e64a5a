"""Only a line of KeepStep that fails by itself is KeepStep's bug."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.patches.patch import LibraryPatch
from keepstep.protocol.node_files import read_rank_file
from keepstep.protocol.sanitizing import cut_text, parse_json
from keepstep.run.errors import is_crash

PATCH = LibraryPatch("library.test", "test", {"library": "missing"}, optional=True)


def wrapped(function: Callable[..., object]) -> Callable[..., object]:
    library = SimpleNamespace(function=function)
    PATCH.wrap(library, function=lambda original, *args: original(*args))
    return library.function


@pytest.mark.parametrize(
    ("fail", "is_ours"),
    [
        pytest.param(lambda: cut_text(None, 9), True, id="our line fails"),
        pytest.param(lambda: PATCH.check(library=object()), True, id="an unhandled mismatch"),
        pytest.param(lambda: parse_json(b"{", "the file"), False, id="an error that we raise on purpose"),
        pytest.param(lambda: read_rank_file(Path("/no/such/file")), False, id="the system's error"),
        pytest.param(lambda: wrapped(lambda: 1 / 0)(), False, id="a library's error that passes through our wrapper"),
        pytest.param(lambda: wrapped(lambda: None)(1), False, id="wrong arguments for a wrapped function"),
        pytest.param(lambda: wrapped(int)("x"), False, id="a wrapped native function"),
    ],
)
def test_only_an_unintended_error_in_our_own_code_is_a_crash(fail: Callable[[], object], is_ours: bool) -> None:
    with pytest.raises(Exception, match=r".") as caught:
        fail()
    assert is_crash(caught.value) is is_ours
