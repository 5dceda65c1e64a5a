"""The files of an export, in each format. Their arrays are read only when they are written."""

from __future__ import annotations

import inspect
import json
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from keepstep.snapshot.checkpoints.consolidation import (
    BASE,
    LoraAdapter,
    iter_named_values,
    map_arrays,
)
from keepstep.snapshot.checkpoints.local_reader import (
    CheckpointWarning,
    StoredArray,
    StoredFiles,
    as_tensor,
)
from keepstep.snapshot.layout import order_arrays, plan_layout
from keepstep.state.tree import SAFETENSORS_TYPES, StateError, bytes_node, safetensors_type

FORMATS = ("safetensors", "pretrained", "peft", "dcp")
# In the metadata of a safetensors file: JSON with all that is not an array.
VALUES = "keepstep:values"
# The first file in the tar of an export from the server: its step, stage and warnings.
SUMMARY = "keepstep-export.json"
SHARD_BYTES = 5 * 10**9
_TORCH_TYPES = {code: name for name, code in SAFETENSORS_TYPES.items()}

NamedArray = tuple[str, StoredArray]


@dataclass(frozen=True)
class ExportOptions:
    """What to export, and how. See ``keepstep.load`` and ``Checkpoint.export``."""

    part: str
    format: str
    stage: int | None
    rank: int | None


class ExportFile(NamedTuple):
    """A file of ``size`` bytes. ``chunks`` can be read once, and raises StateError and OSError."""

    name: str
    size: int
    chunks: Iterable[bytes | memoryview]


def plan_json(name: str, value: object) -> ExportFile:
    text = json.dumps(value, indent=2).encode()
    return ExportFile(name, len(text), [text])


def plan_safetensors(tree: Any, files: StoredFiles, name: str) -> ExportFile:
    """Plan one file with the tree's arrays under dotted names, and its other values as metadata."""
    return _plan_arrays(name, *_split_tree(tree), files)


def plan_pretrained(tree: dict[str, Any], files: StoredFiles, note: str | None) -> list[ExportFile]:
    """Plan a folder for ``from_pretrained``. ``note`` is from ``describe_pretrained_models``."""
    description: Any = json.loads(note) if note else {"prefix": "", "configs": {}}
    prefix = description["prefix"]
    if prefix:
        _warn_of_left_out([name for name in tree if not name.startswith(prefix)], "pretrained")
        tree = {name[len(prefix) :]: tree[name] for name in tree if name.startswith(prefix)}
    arrays, metadata = _split_tree(tree)
    if adapted := next((name for name, _ in arrays if ".base_layer." in name), None):
        raise StateError(
            f"format: this model has adapters inside its layers, such as at {adapted}, so "
            "from_pretrained would not find its weights. Use the format safetensors, and load "
            "that file into the model with its adapters"
        )
    if not note:
        warn("the checkpoint has no configuration of this model. Add your own config.json")
    planned = [
        plan_json(name, description["configs"][name])
        for name in ("config.json", "generation_config.json")
        if name in description["configs"]
    ]
    shards = _split_into_shards(arrays)
    if len(shards) == 1:
        return [*planned, _plan_arrays("model.safetensors", arrays, metadata, files)]
    weight_map: dict[str, str] = {}
    for number, shard in enumerate(shards, 1):
        shard_name = f"model-{number:05d}-of-{len(shards):05d}.safetensors"
        planned.append(_plan_arrays(shard_name, shard, metadata, files))
        weight_map |= {name: shard_name for name, _ in shard}
    total_size = sum(array.spec.size for _, array in arrays)
    index = {"metadata": {"total_size": total_size}, "weight_map": weight_map}
    return [*planned, plan_json("model.safetensors.index.json", index)]


def plan_peft(adapter: LoraAdapter, files: StoredFiles) -> list[ExportFile]:
    """Plan a folder with a LoRA adapter that PEFT can load."""
    _warn_of_left_out(adapter.left_out, "PEFT")
    weights = plan_safetensors(adapter.weights, files, "adapter_model.safetensors")
    return [plan_json("adapter_config.json", adapter.config), weights]


def warn(text: str) -> None:
    warnings.warn(text, CheckpointWarning, stacklevel=1)


@contextmanager
def collect_warnings() -> Iterator[list[str]]:
    """Yield a list that has the texts of all CheckpointWarnings once the block has ended."""
    texts: list[str] = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", CheckpointWarning)
        yield texts
    texts += [str(warning.message) for warning in caught if warning.category is CheckpointWarning]


def warn_of_peft_names(tree: Any) -> None:
    name = next((name for name, _ in iter_named_values(tree) if name.startswith(BASE)), None)
    if name:
        warn(
            f"this is a PEFT model, with names such as {name}. "
            "from_pretrained cannot read it. For LoRA, use the format peft"
        )


def _warn_of_left_out(names: Sequence[str], kind: str) -> None:
    if names:
        warn(
            f"{len(names)} values are outside the {kind} model, such as {names[0]}. "
            "To get them, use the format safetensors"
        )


def _type_code(array: StoredArray) -> str:
    """Return the name of the array's dtype in safetensors. Raises StateError if it has none."""
    code = safetensors_type(array.spec)
    if code is None:
        raise StateError(
            f"cannot export {array.spec.path}, because it has the type {array.spec.dtype}. "
            "Read it with keepstep.load"
        )
    return code


def _split_tree(tree: Any) -> tuple[list[NamedArray], dict[str, str]]:
    """Return the tree's arrays, and the metadata of a safetensors file with its other values."""
    entries = list(iter_named_values(tree))
    if len(dict(entries)) < len(entries):
        raise StateError(
            "two values of this part would get the same dotted name. Read it with keepstep.load"
        )
    arrays = [(name, value) for name, value in entries if isinstance(value, StoredArray)]
    for _, array in arrays:
        _type_code(array)  # fail before we write anything
    values = {name: value for name, value in entries if not isinstance(value, StoredArray)}
    if not arrays:
        raise StateError(
            "this part has no arrays, and safetensors holds nothing else. "
            "Read it with keepstep.load"
        )
    _, first_array = arrays[0]
    # transformers looks for this key.
    metadata = {"format": "pt" if first_array.spec.kind == "torch" else "np"}
    if values:
        metadata[VALUES] = json.dumps(values, default=bytes_node)
        warn(
            f"{len(values)} values are not arrays, such as {min(values)}. "
            "They are in the file's metadata"
        )
    # The checkpoint's files have this order too, so each of them is read from front to back.
    return [arrays[i] for i in order_arrays([array.spec for _, array in arrays])], metadata


def _split_into_shards(arrays: Sequence[NamedArray]) -> list[list[NamedArray]]:
    shards: list[list[NamedArray]] = []
    free_bytes = -1
    for name, array in arrays:
        if array.spec.size > free_bytes:
            shards.append([])
            free_bytes = SHARD_BYTES
        shards[-1].append((name, array))
        free_bytes -= array.spec.size
    return shards


def _plan_arrays(
    name: str, arrays: Sequence[NamedArray], metadata: dict[str, str], files: StoredFiles
) -> ExportFile:
    """Plan a safetensors file. ``arrays`` must be in the order of ``order_arrays``."""
    layout = plan_layout([replace(array.spec, path=key) for key, array in arrays], metadata)

    def generate_chunks() -> Iterator[bytes | memoryview]:
        yield layout.prefix
        for _, array in arrays:
            yield from files.read_slabs(array)

    return ExportFile(name, layout.size, generate_chunks())


def write_dcp(tree: Any, files: StoredFiles, path: Path) -> None:
    """Write the tree as a torch.distributed.checkpoint, with one array in memory at a time.

    torch plans with empty placeholders, and we read each array only when torch writes it.
    """
    import torch
    import torch.distributed.checkpoint as dcp

    arrays_by_placeholder: dict[int, StoredArray] = {}

    def placeholder(array: StoredArray) -> Any:
        tensor = torch.empty(
            array.spec.shape, dtype=getattr(torch, _TORCH_TYPES[_type_code(array)]), device="meta"
        )
        arrays_by_placeholder[id(tensor)] = array
        return tensor

    class Planner(dcp.DefaultSavePlanner):
        def resolve_data(self, item: Any) -> Any:
            array = arrays_by_placeholder.get(id(self.state_dict[item.index.fqn]))
            if array is None:
                return super().resolve_data(item)
            return as_tensor(files.read(array), _TORCH_TYPES[_type_code(array)], array.spec.shape)

    # With one file for all tensors, torch would hold them in memory until the end.
    writer = dcp.FileSystemWriter(path, single_file_per_rank=False, per_thread_copy_ahead=0)
    # In torch 2.6, only ``save_state_dict`` has the option ``no_dist``.
    save = dcp.save if "no_dist" in inspect.signature(dcp.save).parameters else dcp.save_state_dict
    try:
        with warnings.catch_warnings():
            # torch warns that it is "disabled", but we want a single process.
            warnings.filterwarnings("ignore", "torch.distributed is ")
            warnings.filterwarnings("ignore", "`save_state_dict` is deprecated")
            save(
                map_arrays(tree, placeholder),
                storage_writer=writer,
                planner=Planner(),
                no_dist=True,
            )
    except dcp.CheckpointException as error:
        cause, _ = error.failures[0]  # that of rank 0, with its traceback
        raise cause from None
