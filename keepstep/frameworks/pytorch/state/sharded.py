"""Converts torch's sharded state to nodes of state.shards and back: DTensors of fully_shard, and
ZeroRedundancyOptimizer.

Each rank saves its piece with its position in the whole array, without a collective operation. The
state can be restored with the same layout, with another one, or without sharding.

A sharded node is ``{SHARDED: whole shape, "placements": names, "pieces": [[offset, array], ...]}``.
A "box" is a rectangular part of an array, and a piece that is not a box has the offset None. A
subclass node has a tensor subclass's plain tensors under "inner". A ``SavedArray`` is an array that
is still in the snapshot, and a "live" tensor is one that the script has now. A "zero" optimizer is
a ZeroRedundancyOptimizer, whose ``optim`` updates this rank's share of the parameters.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeGuard, cast

import torch
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.tensor_subclasses import (
    PLAIN_TENSOR_TYPES,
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

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.optim import ZeroRedundancyOptimizer
    from torch.distributed.tensor import Placement

# A box is a rectangular part of an array. This extra placement marks a tensor inside a subclass
# that is not a box of the whole, such as its quantization scales.
BLOCKS_PLACEMENT = "quantized blocks"
# Returns a DTensor's mesh, placements and shape, and is faster than its properties.
_get_layout = attrgetter("_spec.mesh", "_spec.placements", "shape")


def refuse_unsharded(name: str, part: Any) -> None:
    """Raise StateError for a ZeroRedundancyOptimizer with ``overlap_with_ddp``.

    Only a collective operation can read its state, and each rank saves without one.
    """
    if not is_zero_optimizer(part):
        return
    # Only with that option is the local optimizer a functional one, and no ``Optimizer``.
    if not isinstance(getattr(part, "optim", None), torch.optim.Optimizer):
        raise StateError(
            f"restore: {name} has overlap_with_ddp=True, which is not supported. "
            "Leave out this option"
        )


def list_parameters(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Return the parameters in the order of the optimizer's state_dict."""
    return [param for group in optimizer.param_groups for param in group["params"]]


def tensor_to_node(value: Any) -> Any:
    """Convert a DTensor or another tensor subclass to a node. Return anything else unchanged."""
    if type(value) in PLAIN_TENSOR_TYPES or not isinstance(value, torch.Tensor):
        return value
    if not isinstance(value, DTensor):
        return flatten_subclass(value, whole=value, convert=lambda inner: inner)
    local = value._local_tensor
    shape, placement_names, offset = _describe_layout(*_get_layout(value))
    if type(local) in PLAIN_TENSOR_TYPES:
        return make_sharded_node(shape, placement_names, offset, local)

    # The local shard is itself a subclass, so each tensor inside it becomes a sharded node.
    def inner_to_node(inner: torch.Tensor) -> Any:
        if inner.shape == local.shape:
            return make_sharded_node(shape, placement_names, offset, inner)
        # Such as quantization scales. They are not a box of the whole, so they get no offset.
        return make_sharded_node(shape, [*placement_names, BLOCKS_PLACEMENT], None, inner)

    return flatten_subclass(local, whole=value, convert=inner_to_node)


@lru_cache(maxsize=65536)
def _describe_layout(
    mesh: DeviceMesh, placements: tuple[Placement, ...], shape: torch.Size
) -> tuple[Sequence[int], Sequence[str], Sequence[int] | None]:
    """Return a DTensor's shape, the names of its placements, and the offset of this rank's shard.

    The offset is None if the shard is not a box. The cache matters, because each snapshot asks for
    thousands of tensors.
    """
    if any(placement.is_partial() for placement in placements):
        raise StateError(
            f"a DTensor with placements {placements} holds partial sums, which cannot be saved. "
            "Call redistribute on it first"
        )
    offset = (
        _compute_local_box(tuple(shape), mesh, placements).offset if _is_box(placements) else None
    )
    return shape, [str(placement) for placement in placements], offset


def module_nodes(state: dict[str, Any]) -> Any:
    """Convert the tensors in a module's ``state_dict`` with ``tensor_to_node``."""
    return _pack_lazily(
        state,
        keys=list(state),
        values=list(state.values()),
        convert=lambda: {key: tensor_to_node(value) for key, value in state.items()},
    )


def optimizer_nodes(state: dict[str, Any]) -> dict[str, Any]:
    """Convert the tensors in an optimizer's ``state_dict`` with ``tensor_to_node``."""
    param_states = {
        param_id: entry
        for param_id, entry in state.get("state", {}).items()
        if isinstance(entry, dict)
    }
    if not param_states:
        return state

    def convert() -> Any:
        return state["state"] | {
            param_id: {key: tensor_to_node(value) for key, value in entry.items()}
            for param_id, entry in param_states.items()
        }

    # With ``keys``, ``_pack_lazily`` can put off the conversion, which is slow.
    keys = None
    if len(param_states) == len(state["state"]):  # only then do the keys tell the whole structure
        keys = (list(param_states), list(map(list, param_states.values())))
    values = list(chain.from_iterable(map(dict.values, param_states.values())))
    return state | {"state": _pack_lazily(state["state"], keys, values, convert)}


def _pack_lazily(
    tree: Any, keys: Any, values: list[Any], convert: Callable[[], dict[Any, Any]]
) -> Any:
    """Return ``tree`` with nodes for its tensor subclasses, or a stand-in that builds it on demand.

    ``values`` are the tree's leaves, ``keys`` identify its structure, and ``convert`` builds the
    tree with nodes. There are three cases:

    - Without tensor subclasses, the tree needs no nodes.
    - Without ``keys``, or with leaves other than plain tensors and DTensors of those, we must
      convert at once.
    - Otherwise return ``PackedArrays``. If keys and layouts are as in an earlier snapshot, the next
      one needs only the local tensors, and skips the slow conversion.
    """
    other_types = set(map(type, values)) - PLAIN_TENSOR_TYPES
    if not any(issubclass(kind, torch.Tensor) for kind in other_types):
        return tree
    local_values = [value._local_tensor if type(value) is DTensor else value for value in values]
    if keys is None or not PLAIN_TENSOR_TYPES.issuperset(map(type, local_values)):
        return convert()
    layouts = [_get_layout(value) if type(value) is DTensor else None for value in values]
    return PackedArrays(local_values, (keys, layouts), convert)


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

    That works if both have the same whole shape and type, and if all their shards are boxes.
    Otherwise return False, and the caller needs ``fit_layout``. Raises StateError naming the
    tensor.
    """
    if isinstance(value, SavedArray) and type(live) in PLAIN_TENSOR_TYPES:  # no shards to match
        fits = live.shape == value.shape and value.can_fill(live)
        if fits:
            reads.add(value, live)
        return fits
    node = _make_single_shard_node(value) if isinstance(value, SavedArray) else value
    if not is_sharded_node(node) or not isinstance(live, torch.Tensor):
        return False
    if is_lazy(live) or list(live.shape) != node[SHARDED]:
        return False
    if isinstance(live, DTensor):
        if not _is_box(live.placements):
            return False
        local = live._local_tensor
        local_box = _compute_local_box(tuple(live.shape), live.device_mesh, tuple(live.placements))
    else:
        local = live
        local_box = whole_box(live.shape)
    offset, first_piece = node["pieces"][0]
    if offset is None:  # the saved shards are not boxes
        return False
    can_fill = isinstance(first_piece, SavedArray) and first_piece.can_fill(local)
    if not can_fill or local.shape != local_box.shape:
        return False
    try:
        read_box(reads, node, local_box, local.detach())
    except StateError as error:
        raise StateError(f"{path}: {error}") from error
    return True


def _make_single_shard_node(array: SavedArray | torch.Tensor) -> dict[str, Any]:
    """Return a sharded node whose only piece is the whole array."""
    return make_sharded_node(array.shape, [], (0,) * array.ndim, array)


def _get_first_piece(node: dict[str, Any]) -> Any:
    """Return the array of a sharded node's first piece, without its offset."""
    _, array = node["pieces"][0]
    return array


def allocate_tensor(value: Any, param: torch.Tensor, upload: bool) -> torch.Tensor | None:
    """Return an empty tensor with the layout of ``param``, into which ``value`` can be read.

    Return None unless ``value`` is a saved tensor, or its shards, with the parameter's shape.
    ``upload`` asks for the parameter's device instead of the CPU. A DTensor always goes to that
    device. For a parameter of any other tensor subclass, return None too.
    """
    if is_sharded_node(value):
        piece, shape = _get_first_piece(value), value[SHARDED]
    else:
        piece, shape = value, getattr(value, "shape", ())
    is_saved_tensor = isinstance(piece, SavedArray) and piece.spec.kind == "torch"
    if is_lazy(param) or not is_saved_tensor or not shape or tuple(shape) != param.shape:
        return None
    if type(param) in PLAIN_TENSOR_TYPES:
        # ``load_state_dict`` casts a tensor of another type than its parameter. Keep such a tensor
        # on the CPU, or the device would hold both versions.
        device = param.device if upload and piece.dtype == param.dtype else "cpu"
        return torch.empty_like(param, dtype=piece.dtype, device=device)
    if not isinstance(param, DTensor):
        return None
    local = torch.empty(param._local_tensor.shape, dtype=piece.dtype, device=param.device)
    return _wrap_shard(local, param.device_mesh, param.placements, param.shape, param.stride())


def _wrap_shard(
    local: torch.Tensor,
    mesh: DeviceMesh,
    placements: Sequence[Placement],
    shape: torch.Size,
    stride: tuple[int, ...],
) -> DTensor:
    """Return a DTensor whose shard stays on its device, which is the CPU with offloading.

    ``from_local`` would move any shard but a meta tensor to the device of the mesh.
    """
    meta = torch.empty(local.shape, dtype=local.dtype, device="meta")
    layout = DTensor.from_local(meta, mesh, placements, run_check=False, shape=shape, stride=stride)
    return DTensor(local, layout._spec, requires_grad=False)


def fit_layout(path: str, value: Any, live: Any, device: torch.device | None = None) -> Any:
    """Read a saved ``value`` in the layout of the tensor or DTensor ``live``.

    ``value`` may be a node, a tensor, or any other value, which we only load. Shards and subclasses
    go to ``device``, or else to that of ``live``. Raises StateError naming ``path``.
    """
    if not is_sharded_node(value) and not is_subclass_node(value):
        is_tensor = (
            value.spec.kind == "torch"
            if isinstance(value, SavedArray)
            else isinstance(value, torch.Tensor)
        )
        # A tensor that was saved whole must be split if the live one is sharded.
        must_split = (
            isinstance(live, DTensor)
            and is_tensor
            and tuple(value.shape) == live.shape
            and value.ndim  # a scalar has no dimension to split
        )
        if not must_split:
            return load_tree(value)
        value = _make_single_shard_node(value)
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
        or type(param) not in PLAIN_TENSOR_TYPES
        or value.shape != param.shape
        or param.is_contiguous()
    ):
        return value
    return torch.empty_like(param, dtype=value.dtype, device=value.device).copy_(value)


def _convert_node(node: dict[str, Any], live: Any, device: torch.device) -> torch.Tensor:
    """Build the tensor of a sharded or a subclass node. It is a DTensor if ``live`` is one."""
    shape = torch.Size(node["shape"] if is_subclass_node(node) else node[SHARDED])
    # The live tensor is not sharded, so read the whole array.
    if not isinstance(live, DTensor):
        if is_subclass_node(node):
            return _read_local_shard(node, live, whole_box(shape), placements=(), device=device)
        return _assemble_box(node, whole_box(shape), torch.device("cpu"))
    if shape == live.shape:
        placements = tuple(live.placements)
        stride = live.stride()
    else:
        # Optimizer state may have another shape than its parameter, as Adafactor's factors do. Then
        # the parameter's placements do not apply, so use the saved ones.
        placements = _parse_placements(node.get("placements", ()), live.device_mesh.ndim)
        stride = torch.empty(shape, device="meta").stride()
    box = (
        _compute_local_box(tuple(shape), live.device_mesh, placements)
        if _is_box(placements)
        else None
    )
    local = _read_local_shard(node, live, box, placements, device)
    return _wrap_shard(local, live.device_mesh, placements, shape, tuple(stride))


def _read_local_shard(
    node: Any,
    live: Any,
    box: ShardBox | None,
    placements: Sequence[Placement],
    device: torch.device,
    outer_shape: Sequence[int] = (),
) -> torch.Tensor:
    """Return this rank's part of a subclass node, of a sharded node, or of a whole array.

    ``box`` is that part, or None if the ``placements`` do not give a box. ``outer_shape`` is the
    shape of the subclass around the node, if there is one.
    """
    if is_subclass_node(node):
        inner = {
            name: _read_local_shard(inner_node, live, box, placements, device, node["shape"])
            for name, inner_node in node["inner"].items()
        }
        # Work out the local shape of the subclass. Without a box, its largest tensor shows it.
        if outer_shape and outer_shape != node["shape"]:
            local_shape = node["shape"]  # it stays whole, like the scales of an outer subclass
        elif box:
            local_shape = box.shape
        else:
            local_shape = max(inner.values(), key=torch.numel).shape
        return unflatten_subclass(node, inner, local_shape, live)
    if not is_sharded_node(node):  # a whole array inside a subclass
        if not placements:
            return cast(torch.Tensor, load_tree(node).to(device))
        if list(node.shape) != outer_shape:
            raise StateError(
                "it is a tensor subclass that was saved without shards, and cannot be split. "
                "Use the old layout"
            )
        # It has the shape of its subclass, so we can cut it like the subclass itself.
        node = make_sharded_node(outer_shape, [], (0,) * len(outer_shape), node)
    # Only boxes can be resharded. Quantization scales and other shards need the saved layout.
    if BLOCKS_PLACEMENT in node["placements"]:
        return _load_unchanged_piece(node, [*placements, BLOCKS_PLACEMENT]).to(device)
    if box:
        return _assemble_box(node, box, device)
    return _load_unchanged_piece(node, placements).to(device)


def _assemble_box(node: dict[str, Any], box: ShardBox, device: torch.device) -> torch.Tensor:
    """Return a new tensor with one box of a sharded array, read from the pieces that overlap it."""
    tensor = torch.empty(box.shape, dtype=_get_first_piece(node).dtype, device=device)
    with ReadBatch() as reads:
        read_box(reads, node, box, tensor)
    return tensor


def _load_unchanged_piece(
    node: dict[str, Any], placements: Sequence[Placement | str]
) -> torch.Tensor:
    """Return a shard that we cannot reshard. Raises StateError unless its layout is the same."""
    placement_names = [str(placement) for placement in placements]
    if len(node["pieces"]) != 1 or node["placements"] != placement_names:
        raise StateError(
            f"cannot convert {' x '.join(node['placements'])} to "
            f"{' x '.join(placement_names)}; use the old layout"
        )
    piece: torch.Tensor = load_tree(_get_first_piece(node))
    return piece


def _is_box(placements: Sequence[Placement]) -> bool:
    """Return whether these placements give each rank one rectangular part of the array."""
    return all(type(placement) in (Shard, Replicate) for placement in placements)


@lru_cache(maxsize=65536)
def _compute_local_box(
    shape: tuple[int, ...], mesh: DeviceMesh, placements: tuple[Placement, ...]
) -> ShardBox:
    """Return the offset and the shape of this rank's shard of an array with ``shape``.

    ``Shard`` splits like ``torch.chunk``, and an empty part begins at the end of its dimension.
    """
    coordinate = mesh.get_coordinate()
    if coordinate is None:  # the rank is not in the mesh
        return ShardBox((), (0,))
    local_shape = list(shape)
    offset = [0] * len(shape)
    # Each dimension of the mesh splits what the earlier ones have left to this rank.
    for placement, index, rank_count in zip(placements, coordinate, mesh.shape, strict=True):
        if isinstance(placement, Shard):
            dim = placement.dim
            chunk_size = -(-local_shape[dim] // rank_count)  # rounded up
            local_shape[dim] = max(0, min(chunk_size, local_shape[dim] - index * chunk_size))
            offset[dim] = offset[dim] + index * chunk_size if local_shape[dim] else shape[dim]
    return ShardBox(tuple(offset), tuple(local_shape))


def _parse_placements(names: Sequence[str], dimensions: int) -> tuple[Placement, ...]:
    """Turn saved names such as "S(0)" and "R" into placements. Raises StateError for others."""
    matches = [re.fullmatch(r"S\((\d+)\)|R", name) for name in names]
    if len(matches) != dimensions or None in matches:
        raise StateError(
            f"it was saved as {' x '.join(names)}, which does not fit a device mesh with "
            f"{dimensions} dimensions"
        )
    return tuple(Shard(int(match[1])) if match and match[1] else Replicate() for match in matches)


def is_zero_optimizer(part: Any) -> TypeGuard[ZeroRedundancyOptimizer]:
    module = sys.modules.get("torch.distributed.optim.zero_redundancy_optimizer")
    return module is not None and isinstance(part, module.ZeroRedundancyOptimizer)


def _index_parameters(zero: ZeroRedundancyOptimizer) -> dict[torch.Tensor, int]:
    return {param: index for index, param in enumerate(list_parameters(zero))}


def capture_zero_state(zero: ZeroRedundancyOptimizer) -> dict[str, Any]:
    """Return this rank's part of the optimizer's state, without a collective.

    The result has the settings of the groups, and the state of the parameters that this rank
    updates, keyed by their index among all parameters. SCATTERED marks these entries as held by
    only some ranks, so that a restore with another layout can join those of all ranks.
    """
    index_by_param = _index_parameters(zero)
    groups = [
        {key: value for key, value in group.items() if key != "params"}
        for group in zero.param_groups
    ]
    param_states = {
        index_by_param[param]: {key: tensor_to_node(value) for key, value in entry.items()}
        for param, entry in zero.optim.state.items()
    }
    return {"state": {SCATTERED: param_states}, "param_groups": groups}


def localize_zero_state(zero: ZeroRedundancyOptimizer, state: dict[str, Any]) -> dict[str, Any]:
    """Return a ``state_dict`` for the local optimizer, with the parameters that this rank has now.

    It also restores the settings of the groups.
    """
    if len(state["param_groups"]) != len(zero.param_groups):
        raise StateError(
            f"it has {len(zero.param_groups)} parameter groups, "
            f"but the saved state has {len(state['param_groups'])}"
        )
    # The outer optimizer and the local one have separate groups, and both need the settings.
    for group, local_group, saved in zip(
        zero.param_groups, zero.optim.param_groups, state["param_groups"], strict=True
    ):
        group.update(saved)
        local_group.update({key: value for key, value in group.items() if key != "params"})
    index_by_param = _index_parameters(zero)
    saved_states = state["state"][SCATTERED]  # by the index among all parameters
    local_states = {
        local_index: saved_states[index_by_param[param]]
        for local_index, param in enumerate(list_parameters(zero.optim))
        if index_by_param[param] in saved_states
    }
    local_state_dict: dict[str, Any] = zero.optim.state_dict() | {"state": local_states}
    return local_state_dict
