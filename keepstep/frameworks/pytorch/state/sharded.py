"""Converts torch's sharded state to nodes of state.shards and back: DTensors of fully_shard, and
ZeroRedundancyOptimizer.

Each rank saves its piece with its position in the whole array, without a collective operation. The
state can be restored with the same layout, with another one, or without sharding.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from typing import Any, cast

import torch
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.tensor_subclasses import (
    PLAIN,
    allow_settings,
    flatten_subclass,
    unflatten_subclass,
)
from keepstep.state.saved_arrays import ReadBatch, SavedArray, load_tree
from keepstep.state.shards import (
    SCATTERED,
    SHARDED,
    ShardBox,
    is_sharded_node,
    is_subclass_node,
    make_sharded_node,
    read_box,
    whole_box,
)
from keepstep.state.tree import PackedArrays, StateError

# As a placement: a tensor inside a subclass that is not a box of the whole, such as its scales.
BLOCKS = "quantized blocks"
# Of a DTensor, without the calls of its properties.
_LAYOUT = attrgetter("_spec.mesh", "_spec.placements", "shape")


def refuse_unsharded(name: str, part: Any) -> None:
    """Raise StateError for wrappers whose state only a collective operation can read."""
    if is_zero_optimizer(part) and not isinstance(
        getattr(part, "optim", None), torch.optim.Optimizer
    ):  # with that option, it is functional
        raise StateError(
            f"restore: {name} has overlap_with_ddp=True, which is not supported. "
            "Leave out this option"
        )


def list_parameters(optimizer: Any) -> list[torch.Tensor]:
    """Return the parameters in the order of the optimizer's state_dict."""
    return [param for group in optimizer.param_groups for param in group["params"]]


def tensor_to_node(value: Any) -> Any:
    """Convert a DTensor or another tensor subclass to a node. Return anything else unchanged."""
    if type(value) in PLAIN or not isinstance(value, torch.Tensor):
        return value
    if not isinstance(value, DTensor):
        return flatten_subclass(value, value, lambda inner: inner)
    local, (shape, names, offset) = value._local_tensor, _describe_layout(*_LAYOUT(value))
    if type(local) in PLAIN:
        return make_sharded_node(shape, names, offset, local)

    def shard(inner: torch.Tensor) -> Any:
        is_box = inner.shape == local.shape
        return make_sharded_node(
            shape, names if is_box else [*names, BLOCKS], offset if is_box else None, inner
        )

    return flatten_subclass(local, value, shard)


@lru_cache(maxsize=65536)
def _describe_layout(
    mesh: Any, placements: tuple[Any, ...], shape: torch.Size
) -> tuple[Sequence[int], Sequence[str], Sequence[int] | None]:
    """Return (shape, placements, offset).

    It remembers them, because each snapshot asks for thousands of tensors.
    """
    if any(placement.is_partial() for placement in placements):
        raise StateError(
            f"a DTensor with placements {placements} holds partial sums, which cannot be saved. "
            "Call redistribute on it first"
        )
    offset = _box(tuple(shape), mesh, placements).offset if _is_box(placements) else None
    return shape, [str(placement) for placement in placements], offset


def module_nodes(state: dict[str, Any]) -> Any:
    """Convert the tensors in a module's ``state_dict`` with ``tensor_to_node``."""
    return _pack_lazily(
        state,
        list(state),
        list(state.values()),
        lambda: {key: tensor_to_node(value) for key, value in state.items()},
    )


def optimizer_nodes(state: dict[str, Any]) -> dict[str, Any]:
    """Convert the tensors in an optimizer's ``state_dict`` with ``tensor_to_node``."""
    entries = {
        place: entry for place, entry in state.get("state", {}).items() if isinstance(entry, dict)
    }
    if not entries:
        return state

    def convert() -> Any:
        return state["state"] | {
            place: {key: tensor_to_node(value) for key, value in entry.items()}
            for place, entry in entries.items()
        }

    keys = (
        (list(entries), list(map(list, entries.values())))
        if len(entries) == len(state["state"])
        else None
    )
    return state | {
        "state": _pack_lazily(
            state["state"],
            keys,
            list(chain.from_iterable(map(dict.values, entries.values()))),
            convert,
        )
    }


def _pack_lazily(
    tree: Any, keys: Any, values: list[Any], convert: Callable[[], dict[Any, Any]]
) -> Any:
    """Return ``tree`` if none of its ``values`` needs a node.

    Else ``convert`` it, but only on demand if ``keys`` tell its structure.
    """
    if not any(issubclass(kind, torch.Tensor) for kind in set(map(type, values)) - PLAIN):
        return tree
    arrays = [value._local_tensor if type(value) is DTensor else value for value in values]
    if keys is None or not PLAIN.issuperset(map(type, arrays)):
        return convert()
    return PackedArrays(
        arrays,
        (keys, [_LAYOUT(value) if type(value) is DTensor else None for value in values]),
        convert,
    )


def fit_module(state: Mapping[str, Any], live: Mapping[str, Any]) -> dict[str, Any]:
    """Convert ``state`` to the current layout of the module's tensors.

    Raises StateError naming the tensor.
    """
    return {
        key: fit_layout(key, value, live[key]) if key in live else value
        for key, value in state.items()
    }


def read_into(reads: ReadBatch, path: str, value: Any, live: Any) -> bool:
    """Let ``reads`` copy a saved array or its shards straight into the tensor or DTensor ``live``.

    Return False if they need ``fit_layout``. Raises StateError naming the tensor.
    """
    node = (
        make_sharded_node(value.shape, [], (0,) * value.ndim, value)
        if isinstance(value, SavedArray)
        else value
    )
    if (
        not is_sharded_node(node)
        or not isinstance(live, torch.Tensor)
        or is_lazy(live)
        or list(live.shape) != node[SHARDED]
    ):
        return False
    local = live
    wanted = whole_box(live.shape)
    if isinstance(live, DTensor):
        if not _is_box(live.placements):
            return False
        local = live._local_tensor
        wanted = _box(tuple(live.shape), live.device_mesh, tuple(live.placements))
    offset, piece = node["pieces"][0]
    if (
        offset is None
        or not (isinstance(piece, SavedArray) and piece.can_fill(local))
        or local.shape != wanted.shape
    ):
        return False
    try:
        read_box(reads, node, wanted, local.detach())
    except StateError as error:
        raise StateError(f"{path}: {error}") from error
    return True


def allocate_tensor(value: Any, param: torch.Tensor, upload: bool) -> torch.Tensor | None:
    """Return an empty tensor for ``value`` with the layout of ``param``, or None if that does not
    suit it.

    Unless it is a shard, it is on the CPU without ``upload``, or if it has another type, because
    torch would then make a second one.
    """
    piece, shape = (
        (value["pieces"][0][1], value[SHARDED])
        if is_sharded_node(value)
        else (value, getattr(value, "shape", ()))
    )
    if (
        is_lazy(param)
        or not isinstance(piece, SavedArray)
        or piece.spec.kind != "torch"
        or not shape
        or tuple(shape) != param.shape
    ):
        return None
    if type(param) in PLAIN:
        return torch.empty_like(
            param,
            dtype=piece.dtype,
            device=param.device if upload and piece.dtype == param.dtype else "cpu",
        )
    if not isinstance(param, DTensor):
        return None
    local = torch.empty(param._local_tensor.shape, dtype=piece.dtype, device=param.device)
    return DTensor.from_local(
        local,
        param.device_mesh,
        param.placements,
        run_check=False,
        shape=param.shape,
        stride=param.stride(),
    )


def fit_layout(path: str, value: Any, live: Any, device: torch.device | None = None) -> Any:
    """Convert ``value``, a node or tensor, to the layout of the tensor or DTensor ``live``.

    Shards and subclasses go to ``device``, or else to that of ``live``."""
    if not is_sharded_node(value) and not is_subclass_node(value):
        is_tensor = (
            value.spec.kind == "torch"
            if isinstance(value, SavedArray)
            else isinstance(value, torch.Tensor)
        )
        if (
            not isinstance(live, DTensor)
            or not is_tensor
            or tuple(value.shape) != live.shape
            or not value.ndim
        ):
            return load_tree(value)
        value = make_sharded_node(value.shape, [], (0,) * value.ndim, value)
    try:
        return _convert_node(value, live, device or live.device)
    except StateError as error:
        raise StateError(f"{path}: {error}") from error


def match_strides(param: torch.Tensor, value: Any) -> Any:
    """Give a gradient or a moment the strides of its parameter, such as channels_last.

    Fused optimizers rely on them.
    """
    if (
        type(value) is not torch.Tensor
        or type(param) not in PLAIN
        or value.shape != param.shape
        or param.is_contiguous()
    ):
        return value
    return torch.empty_like(param, dtype=value.dtype, device=value.device).copy_(value)


def _convert_node(node: dict[str, Any], live: Any, device: torch.device) -> Any:
    if is_subclass_node(node):
        allow_settings(live)
    shape = torch.Size(node["shape"] if is_subclass_node(node) else node[SHARDED])
    if not isinstance(live, DTensor):
        return (
            _read_local_shard(node, whole_box(shape), (), device)
            if is_subclass_node(node)
            else _assemble_box(node, whole_box(shape), torch.device("cpu"))
        )
    # State with another shape than its parameter, such as factors, keeps its placements.
    placements = (
        tuple(live.placements)
        if shape == live.shape
        else _parse_placements(node.get("placements", ()), live.device_mesh.ndim)
    )
    local = _read_local_shard(
        node,
        _box(tuple(shape), live.device_mesh, placements) if _is_box(placements) else None,
        placements,
        device,
    )
    stride = live.stride() if shape == live.shape else torch.empty(shape, device="meta").stride()
    return DTensor.from_local(
        local, live.device_mesh, placements, run_check=False, shape=shape, stride=tuple(stride)
    )


def _read_local_shard(
    node: Any,
    wanted: ShardBox | None,
    placements: Sequence[Any],
    device: torch.device,
    shape: Sequence[int] = (),
) -> torch.Tensor:
    """Return this rank's part of a node.

    ``wanted`` is None if that is not a box. ``shape`` is that of the subclass around the node.
    """
    if is_subclass_node(node):
        inner = {
            name: _read_local_shard(each, wanted, placements, device, node["shape"])
            for name, each in node["inner"].items()
        }
        is_whole = bool(shape) and shape != node["shape"]  # such as the scales of an outer subclass
        local_shape = wanted.shape if wanted else max(inner.values(), key=torch.numel).shape
        return unflatten_subclass(node, inner, node["shape"] if is_whole else local_shape)
    if not is_sharded_node(node):
        if not placements:
            return cast(torch.Tensor, load_tree(node).to(device))
        if list(node.shape) != shape:
            raise StateError(
                "it is a tensor subclass that was saved without shards, and cannot be split. "
                "Use the old layout"
            )
        node = make_sharded_node(shape, [], (0,) * len(shape), node)
    if BLOCKS in node["placements"]:
        return _only_piece(node, [*placements, BLOCKS]).to(device)
    return (
        _assemble_box(node, wanted, device) if wanted else _only_piece(node, placements).to(device)
    )


def _assemble_box(node: dict[str, Any], wanted: ShardBox, device: torch.device) -> torch.Tensor:
    out = torch.empty(wanted.shape, dtype=node["pieces"][0][1].dtype, device=device)
    with ReadBatch() as reads:
        read_box(reads, node, wanted, out)
    return out


def _only_piece(node: dict[str, Any], placements: Sequence[Any]) -> torch.Tensor:
    if len(node["pieces"]) != 1 or node["placements"] != [
        str(placement) for placement in placements
    ]:
        raise StateError(
            f"cannot convert {' x '.join(node['placements'])} to "
            f"{' x '.join(map(str, placements))}; use the old layout"
        )
    piece: torch.Tensor = load_tree(node["pieces"][0][1])
    return piece


def _is_box(placements: Sequence[Any]) -> bool:
    return all(type(placement) in (Shard, Replicate) for placement in placements)


@lru_cache(maxsize=65536)
def _box(shape: tuple[int, ...], mesh: Any, placements: tuple[Any, ...]) -> ShardBox:
    """Return this rank's part.

    ``Shard`` splits like ``torch.chunk``, and an empty part begins at the end of its dimension.
    """
    coordinate = mesh.get_coordinate()
    if coordinate is None:  # the rank is not in the mesh
        return ShardBox((), (0,))
    local = list(shape)
    offset = [0] * len(shape)
    for placement, index, ranks in zip(placements, coordinate, mesh.shape, strict=True):
        if isinstance(placement, Shard):
            dim = placement.dim
            chunk = -(-local[dim] // ranks)
            local[dim] = max(0, min(chunk, local[dim] - index * chunk))
            offset[dim] = offset[dim] + index * chunk if local[dim] else shape[dim]
    return ShardBox(tuple(offset), tuple(local))


def _parse_placements(names: Sequence[str], dimensions: int) -> tuple[Any, ...]:
    found = [re.fullmatch(r"S\((\d+)\)|R", name) for name in names]
    if len(found) != dimensions or None in found:
        raise StateError(
            f"it was saved as {' x '.join(names)}, which does not fit a device mesh with "
            f"{dimensions} dimensions"
        )
    return tuple(Shard(int(match[1])) if match and match[1] else Replicate() for match in found)


def is_zero_optimizer(part: Any) -> bool:
    module = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    return module is not None and isinstance(part, module.ZeroRedundancyOptimizer)


def _index_parameters(zero: Any) -> dict[torch.Tensor, int]:
    return {param: index for index, param in enumerate(list_parameters(zero))}


def capture_zero_state(zero: Any) -> dict[str, Any]:
    """Return this rank's part: the state of its own parameters by their index among all, and the
    settings of the groups.
    """
    place = _index_parameters(zero)
    groups = [
        {key: value for key, value in group.items() if key != "params"}
        for group in zero.param_groups
    ]
    entries = {
        place[param]: {key: tensor_to_node(value) for key, value in entry.items()}
        for param, entry in zero.optim.state.items()
    }
    return {"state": {SCATTERED: entries}, "param_groups": groups}


def localize_zero_state(zero: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Restore the settings of the groups.

    Return the state for its local optimizer, with the parameters that this rank has now.
    """
    if len(state["param_groups"]) != len(zero.param_groups):
        raise StateError(
            f"it has {len(zero.param_groups)} parameter groups, "
            f"but the saved state has {len(state['param_groups'])}"
        )
    for group, local_group, saved in zip(
        zero.param_groups, zero.optim.param_groups, state["param_groups"], strict=True
    ):
        group.update(saved)
        local_group.update({key: value for key, value in group.items() if key != "params"})
    place = _index_parameters(zero)
    held = state["state"][SCATTERED]
    known = [(i, place[param]) for i, param in enumerate(list_parameters(zero.optim))]
    local: dict[str, Any] = zero.optim.state_dict() | {
        "state": {i: held[number] for i, number in known if number in held}
    }
    return local
