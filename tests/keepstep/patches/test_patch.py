"""How a patch is checked, applied, undone and turned off."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import keepstep
from keepstep.patches import list_patches
from keepstep.patches.patch import OPTIONAL_PATCHES_VARIABLE, LibraryPatch, PatchMismatch
from tests.keepstep.local_runs import note_texts
from tests.private_names import find_private_names


@pytest.fixture
def optional() -> LibraryPatch:
    return LibraryPatch("library.doubling", "double results", optional=True)


def double(original: Any, *args: Any) -> Any:
    return 2 * original(*args)


def test_each_patch_has_its_own_name_and_a_reason() -> None:
    patches = list_patches()
    assert len({patch.name for patch in patches}) == len(patches) > 0
    assert [patch.name for patch in patches if "." not in patch.name or not patch.reason] == []


@pytest.mark.parametrize("missing", ["other", "loop.other", "fit(model, other)", "loop(model)"])
def test_a_check_names_what_is_missing(missing: str) -> None:
    trainer = SimpleNamespace(fit=lambda model, data: None, loop=SimpleNamespace(step=None))
    patch = LibraryPatch("pytest.fit", "train", {"Trainer": f"fit(data, model) loop.step {missing}"})
    with pytest.raises(PatchMismatch, match=re.escape(f"pytest {pytest.__version__} has no Trainer.{missing}")):
        patch.check(Trainer=trainer)


def test_methods_keep_their_kind_and_are_put_back(optional: LibraryPatch) -> None:
    base = type("A", (), {"plain": lambda self: "p", "static": staticmethod(lambda: "s"), "named": classmethod(lambda kind: kind.__name__)})
    owner = type("B", (base,), {})
    child = type("C", (owner,), {})()
    with optional.wrap(owner, plain=double, static=double, named=double):
        assert (child.plain(), child.static(), child.named()) == ("pp", "ss", "CC")
    assert not vars(owner).keys() & {"plain", "static", "named"}


def test_undoing_keeps_what_the_script_has_set(optional: LibraryPatch) -> None:
    owner = SimpleNamespace(first=1, second=1)
    with optional.replace(owner, first=2, second=2):
        owner.second = 3
    assert (owner.first, owner.second) == (1, 3)


def test_a_patch_applies_whole_or_not_at_all(optional: LibraryPatch) -> None:
    owner = SimpleNamespace(size=len)
    with pytest.raises(PatchMismatch, match="has no other"):
        LibraryPatch("library.required", "resume").wrap(owner, size=double, other=double)
    optional.replace(owner, size=None, __class__=None)
    assert (owner.size, optional.is_on) == (len, False)


@pytest.mark.parametrize(
    "wrapper",
    [lambda: None, lambda original: original().missing],
    ids=["fails before calling the original", "fails after calling the original"],
)
def test_a_failed_wrapper_calls_the_original_once(optional: LibraryPatch, wrapper: Any, shm: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KEEPSTEP_SHM", str(shm))
    owner = SimpleNamespace(take=[1, 2, 3].pop)
    optional.wrap(owner, take=wrapper)
    assert (owner.take(), owner.take(), optional.is_on) == (3, 2, False)
    assert "cannot double results, because its patch library.doubling failed" in note_texts(shm, "Misconfigured")


def test_an_error_of_the_original_is_not_the_patchs_fault(optional: LibraryPatch) -> None:
    owner = SimpleNamespace(take=[].pop)
    optional.wrap(owner, take=double)
    with pytest.raises(IndexError):
        owner.take()
    assert optional.is_on


def test_one_variable_turns_off_only_optional_patches(optional: LibraryPatch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(OPTIONAL_PATCHES_VARIABLE, "0")
    owner = SimpleNamespace(first=len, second=len)
    optional.wrap(owner, first=double)
    LibraryPatch("library.required", "resume").wrap(owner, second=double)
    assert (owner.first, owner.second("a")) == (len, 2)


@pytest.mark.slow
def test_a_wrapper_breaks_no_compiled_graph(optional: LibraryPatch) -> None:
    import torch

    owner = SimpleNamespace(increase=lambda x: x + 1)
    optional.wrap(owner, increase=double)
    assert torch.compile(lambda x: owner.increase(x) + 1, backend="eager", fullgraph=True)(torch.ones(())) == 5


@pytest.mark.slow
def test_each_private_name_of_a_library_is_in_the_registry() -> None:
    declared = {name for patch in list_patches() for name in re.findall(r"\w+", " ".join([*patch.needs, *patch.needs.values()]))}
    used = find_private_names(Path(keepstep.__file__).parent)
    assert used.keys() - declared == {"_filter", "_high", "_job", "_kill", "_low"}  # ends of public names
