"""Checks the JAX adapter in one process with four devices. JAX's threads must stay out of pytest, which forks."""

import os
import resource
from collections import deque
from dataclasses import dataclass
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax.core import FrozenDict
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from keepstep.frameworks.jax.adapter import JaxAdapter
from keepstep.frameworks.jax.distributed import CompilationCache, choose_rank_gpus, install_hooks, join_ranks
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import StateError, flatten_tree, unflatten_tree

jax.config.update("jax_num_cpu_devices", 4)
EXPLICIT = jax.make_mesh((2, 2), ("a", "b"))
REVERSED = Mesh(jax.devices()[::-1], "a")
SQUARE = np.arange(16, dtype=np.float32).reshape(4, 4)


def restored(state, like):
    shared, own = JaxAdapter().capture({"state": state})
    skeleton, leaves = flatten_tree((shared, own.tree()))
    shared, own = unflatten_tree(skeleton, [leaf.copy() for _, leaf in leaves])
    return JaxAdapter().apply({"state": like}, shared, RankLocalState.from_tree(own))["state"]


def placed(value, mesh, *spec):
    return jax.device_put(value, NamedSharding(mesh, PartitionSpec(*spec)))


ARRAYS = {
    "weak": jnp.asarray(2.0),
    "bfloat16": jnp.asarray(SQUARE, jnp.bfloat16),
    "empty": jnp.zeros((0, 3)),
    "old key": jax.random.PRNGKey(3),
    "other generator": jax.random.key(3, impl="rbg"),
    "sharded keys": placed(jax.random.split(jax.random.key(3), 4), EXPLICIT, "a"),
    "partly replicated": placed(SQUARE, EXPLICIT, None, "b"),
    "two axes in one dimension": placed(SQUARE, EXPLICIT, ("b", "a")),
    "own order of devices": placed(SQUARE, REVERSED, "a"),
}


@pytest.mark.parametrize("name", ARRAYS)
def test_an_array_returns_with_type_and_sharding(name):
    saved = ARRAYS[name]
    for like in (saved, np.zeros(saved.shape), jax.eval_shape(lambda x: x, saved)):
        new = restored(saved, like)
        assert (jax.typeof(new), new.committed) == (jax.typeof(saved), saved.committed)
        assert new.sharding.is_equivalent_to(saved.sharding, new.ndim)
        assert np.asarray(new == saved).all()


def test_a_mesh_with_the_same_names_but_another_shape_is_not_used():
    saved = ARRAYS["partly replicated"]
    assert restored(saved, placed(SQUARE, jax.make_mesh((4, 1), ("a", "b")))).sharding == saved.sharding


def test_other_leaves():
    assert restored({"losses": [1.0, 2.0]}, {"losses": []}) == {"losses": [1.0, 2.0]}
    assert restored((np.float32(2), "b", None, jax.nn.relu), (0, "a", None, jax.nn.relu)) == (2, "b", None, jax.nn.relu)


def test_errors_name_the_leaf():
    @dataclass
    class Unknown:
        pass

    array, donated = jnp.ones(2), jnp.ones(2)
    donated.delete()
    for state, like, message in [
        ({"w": array}, {"w": jnp.ones(3)}, r"state\['w'\]: it has the shape \(3,\), but was saved with \(2,\)"),
        ({"w": array}, {"w": array, "b": array}, r"state\['b'\] is only in the new state"),
        ({"w": donated}, None, r"state\['w'\]: this array was donated"),
        ({"w": array, "c": Unknown()}, None, r"\['c'\]: a .*Unknown cannot be saved"),
    ]:
        with pytest.raises(StateError, match=message):
            restored(state, like)


def test_buffers_may_grow():
    def build():
        return {"state": {"w": jnp.ones(2), "recent": deque(maxlen=2)}, "empty": [], "filled": [np.ones(1)], "ring": deque()}

    adapter, parts = JaxAdapter(), build()
    adapter.begin(parts)
    before = adapter.structure(parts)
    for buffer in (parts["state"]["recent"], parts["empty"], parts["filled"], parts["ring"]):
        buffer.extend((jnp.array(n / 2), np.arange(2), n) for n in range(3))
    assert adapter.structure(parts).items() <= before.items()
    shared, own = adapter.capture(parts)
    shared, own = unflatten_tree((flat := flatten_tree((shared, own.tree())))[0], [leaf for _, leaf in flat[1]])
    found = JaxAdapter().apply(build(), shared, RankLocalState.from_tree(own))
    assert repr(jax.tree.leaves(found)) == repr(jax.tree.leaves(parts))


@pytest.mark.parametrize("value", [FrozenDict(w=jnp.ones(2)), placed(SQUARE, REVERSED), placed(SQUARE, REVERSED, "a")])
def test_a_part_that_gains_a_class_or_a_mesh_is_saved_by_its_leaves(value):
    adapter, parts = JaxAdapter(), {"best": {"state": value}, "all": [value]}
    adapter.begin({"best": {"state": None}, "all": []})
    (shared, own), (expected, expected_own) = adapter.capture(parts), JaxAdapter().capture(parts)
    assert flatten_tree((shared, own.parts))[0] == flatten_tree((expected, expected_own.parts))[0]
    assert adapter.structure(parts) == JaxAdapter().structure(parts)


def test_it_notices_the_donation_of_a_late_array():
    adapter, array = JaxAdapter(), jnp.ones(2)
    adapter.begin({"state": {"params": None}})
    adapter.wait_for_step({"state": {"params": array}}, ["state"])
    array.delete()
    assert adapter.changed_since_step()


def test_it_notices_a_forgotten_state_and_a_step_that_has_begun():
    adapter, parts = JaxAdapter(), {"state": {"w": jnp.ones(2)}, "frozen": jnp.ones(2)}
    adapter.begin(parts)
    assert "run.step(state=state, frozen=frozen)" in adapter.wait_for_step(parts, parts)[1]
    adapter = JaxAdapter()
    adapter.begin(parts | {"key": ARRAYS["old key"]})
    assert "run.step(key=key)" in adapter.wait_for_step(parts | {"key": ARRAYS["old key"], "state": jnp.ones(2)}, parts)[1]
    adapter = JaxAdapter()
    adapter.begin(parts)
    parts["state"]["w"] += 1
    assert (adapter.wait_for_step(parts, ["frozen"]), adapter.changed_since_step()) == (None, False)
    parts["state"]["w"].delete()
    assert adapter.changed_since_step()


def test_the_cache_is_bounded_and_shows_no_partial_entry():
    cache, limits = CompilationCache(Path("cache"), max_bytes=100), resource.getrlimit(resource.RLIMIT_FSIZE)
    cache.put("a", b"old")
    resource.setrlimit(resource.RLIMIT_FSIZE, (5, limits[1]))
    try:
        with pytest.raises(OSError, match="too large"):
            cache.put("a", b"ends after five bytes")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    CompilationCache(Path("cache"), max_bytes=100).put("b", bytes(90))
    CompilationCache(Path("cache"), max_bytes=100, writers=2).put("b", bytes(45))
    assert (cache.get("a"), os.listdir("cache")) == (b"old", ["a"])


def test_the_cache_ignores_damaged_entries(tmp_path):
    cache = CompilationCache(tmp_path)
    cache.put("a", b"code")
    whole = (tmp_path / "a").read_bytes()
    for damaged in (b"", whole[:-1], whole.replace(b"code", b"mode")):
        (tmp_path / "a").write_bytes(damaged)
        assert cache.get("a") is None


@pytest.mark.parametrize(
    ("visible", "shares"), [("4,5", [None]), ("4,5", [[0], [1]]), ("0,1,6,7", [[0, 1], [2, 3]]), ("3", [[0], [0]]), ("", [[0], [1]])]
)
def test_ranks_divide_the_gpus(visible, shares):
    assert [choose_rank_gpus(rank, len(shares), visible) for rank in range(len(shares))] == shares


def test_patches_that_do_not_fit_are_named_and_jax_still_computes(monkeypatch, capsys):
    with monkeypatch.context() as broken:
        broken.setenv("KEEPSTEP_CACHE_DIR", "cache")
        broken.delattr("jax._src.compiler._cache_write")
        join_ranks()
        broken.delattr("jax._src.xla_bridge.backends")
        broken.delattr("jax._src.distributed.global_state")
        install_hooks()
    with pytest.raises(RuntimeError, match="must be called before"):  # JAX's own answer
        jax.distributed.initialize()
    warnings = capsys.readouterr().err
    assert all(f"patch jax.{name} failed" in warnings for name in ("compile_cache", "gpu_check", "join"))
    assert jax.jit(lambda x: x + 41)(1) == 42
