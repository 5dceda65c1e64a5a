"""``keepstep.load(path)``: reads a checkpoint without a server, and exports it for other programs.

An export holds one array in memory at a time, and gets its final name only when it is complete.
"""

from __future__ import annotations

import inspect
import json
import os
import shutil
import tempfile
import uuid
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from keepstep.snapshot.checkpoints.consolidation import (
    BASE,
    LoraAdapter,
    ShardJoiner,
    dotted_name,
    extract_lora_adapter,
)
from keepstep.snapshot.checkpoints.local_reader import CheckpointWarning, StoredArray, StoredFiles
from keepstep.snapshot.layout import plan_layout
from keepstep.state.parts import unpack_sequences
from keepstep.state.saved_stages import unpack_stages
from keepstep.state.tree import (
    SAFETENSORS_TYPES,
    StateError,
    bytes_node,
    numpy_type,
    safetensors_type,
)
from keepstep.system.compat import HAS_DIR_FD
from keepstep.system.output_paths import choose_output_file

if TYPE_CHECKING:
    import torch


def load(
    path: str | os.PathLike[str], *, stage: int | None = None, rank: int | None = None
) -> Checkpoint:
    """Open a checkpoint: a tar from ``keepstep job checkpoints download``, or its folder.

    It reads no arrays yet.

    ``stage``: the training to read, from 1, if the job has several; None: the one that saved the
    checkpoint. ``rank``: take the values that are not sharded only from this rank. Raises
    StateError if the checkpoint is damaged or incomplete, and OSError.
    """
    try:
        files = StoredFiles(Path(path))
    except StateError as error:
        raise StateError(f"cannot use {path} as a checkpoint: {error}") from error
    return Checkpoint(files, stage, rank)


@contextmanager
def _refuse_malformed() -> Iterator[None]:
    """Turn the errors that a malformed state tree causes into StateError.

    A tree can have correct checksums, and still differ from the form that KeepStep writes.
    """
    try:
        yield
    except (
        LookupError,
        TypeError,
        ValueError,
        AttributeError,
        ArithmeticError,
        RuntimeError,
        StopIteration,
    ) as error:
        raise StateError(
            f"the description of the saved state is invalid: {error!r}. Use another checkpoint"
        ) from error


class Checkpoint:
    """The result of ``load``.

    ``step`` counts the steps of all stages. ``stage`` is one of ``stages``. ``parts`` has the names
    that the script passed to ``run.restore``.

    The methods join shards, and verify all bytes before they use them. They warn if a value differs
    between ranks, and then take the lowest rank's. They raise StateError and OSError. Tensors come
    back on the CPU, or as NumPy arrays if PyTorch is not installed.
    """

    @_refuse_malformed()
    def __init__(self, files: StoredFiles, stage: int | None, rank: int | None) -> None:
        self._files = files
        self._rank = rank
        self.job_id = files.manifest.job_id
        self.step = files.manifest.step
        self.world_size = files.manifest.world_size
        replicated_tree, rank_local_trees = files.trees()
        # A checkpoint holds all of the job's stages (trainings). For each rank, get their states,
        # and the index of the stage that was training when it was saved.
        by_rank = [unpack_stages(self.step, replicated_tree, tree) for tree in rank_local_trees]
        first_rank_stages, saving_stage_index = by_rank[0]
        self.stages = len(first_rank_stages)
        self.stage = saving_stage_index + 1 if stage is None else stage
        if not 1 <= self.stage <= self.stages:
            raise StateError(f"stage: this checkpoint has stages 1 to {self.stages}, not {stage}")
        if rank is not None and not 0 <= rank < self.world_size:
            raise StateError(
                f"rank: this checkpoint has ranks 0 to {self.world_size - 1}, not {rank}"
            )
        self._stage_by_rank = [stages[self.stage - 1] for stages, _ in by_rank]
        # A part is either equal on all ranks (``shared``) or belongs to one rank (``rank_local``).
        part_names: list[str] = []
        for saved in self._stage_by_rank:
            part_names += [*saved.shared, *saved.rank_local.parts]
        self.parts = tuple(dict.fromkeys(part_names))

    @_refuse_malformed()
    def read(self, part: str = "model") -> Any:
        """Return a whole part, as its ``state_dict`` was."""
        return unpack_sequences(map_arrays(self._join_part(part), self._read_array))

    def items(self, part: str = "model") -> Iterator[tuple[str, Any]]:
        """Yield (dotted name, value) for a part. It reads one array at a time."""
        return (
            (name, map_arrays(value, self._read_array))
            for name, value in iter_named_values(self._join_part_as_dict(part))
        )

    @_refuse_malformed()
    def export(
        self, path: str | os.PathLike[str], part: str = "model", format: str = "safetensors"
    ) -> Path:
        """Write a part, and return the new file or folder.

        "safetensors" writes the file ``path``, or PART.safetensors in it if it is a folder or ends
        with a slash. "dcp" writes a folder for ``torch.distributed.checkpoint``, and needs PyTorch.
        "peft" writes a folder with the LoRA adapter, for ``from_pretrained``.
        """
        target = resolve_export_path(path, part, format)
        tree: Any = self._join_part_as_dict(part)
        if format == "peft":
            # Each rank saves the adapter's name and config with its rank-local state. Take those of
            # rank 0.
            tree = extract_lora_adapter(tree, self._stage_by_rank[0].rank_local.lora.get(part))
        elif base_weights := self._stage_by_rank[0].rank_local.base_weights.get(part):
            text = (
                f"{len(base_weights)} quantized weights of {part} were not saved, such as "
                f"{next(iter(base_weights))}. Take them from the base model"
            )
            warnings.warn(text, CheckpointWarning, stacklevel=1)
        export_tree(tree, self._files.read, target, format)
        return target

    def _join_part_as_dict(self, part: str) -> dict[Any, Any]:
        tree = self._join_part(part)
        return tree if isinstance(tree, dict) else {part: tree}

    @_refuse_malformed()
    def _join_part(self, part: str) -> Any:
        """Return the state tree of a part, with the shards of all ranks joined.

        Its leaves still describe the arrays; ``_read_array`` reads one.
        """
        if part not in self.parts:
            where = f"stage {self.stage} of {self.stages}" if self.stages > 1 else "this checkpoint"
            raise StateError(
                f"part: {where} has no {part!r}. Choose one of: {', '.join(self.parts)}"
            )
        if self._files.manifest.ruined:
            warnings.warn(
                f"NaN has ruined the checkpoint of step {self.step}. Use an earlier one",
                CheckpointWarning,
                stacklevel=1,
            )
        # The joiner compares the ranks' values by their digests. It lists those that differ, and
        # those that were tensor subclasses, for the warnings below.
        joiner = ShardJoiner(self._rank, cache(self._files.digest))
        tree = joiner.join_part(part, self._stage_by_rank)
        names = joiner.differing
        if names:
            text = (
                f"{len(names)} values of {part} differ between the ranks, "
                f"such as {names[0] or part}"
            )
            warnings.warn(
                f"{text}. You get those of the lowest rank. Set `rank` to choose one",
                CheckpointWarning,
                stacklevel=1,
            )
        names = joiner.subclasses
        if names:
            text = f"{len(names)} values of {part} were tensor subclasses, such as {names[0]}"
            warnings.warn(
                f"{text}. You get the plain tensors inside them", CheckpointWarning, stacklevel=1
            )
        return tree

    @_refuse_malformed()
    def _read_array(self, array: StoredArray) -> Any:
        """Read an array, and return it as a tensor, a NumPy array or a NumPy scalar."""
        spec = array.spec
        data = self._files.read(array)
        if spec.kind == "torch" and find_spec("torch") is not None:
            return as_tensor(data, spec.dtype, spec.shape)
        try:
            values = np.frombuffer(data, numpy_type(spec.dtype)).reshape(spec.shape)
        except (TypeError, ImportError) as error:
            library = "torch" if spec.kind == "torch" else "ml_dtypes"
            raise StateError(
                f"{spec.path} has the type {spec.dtype}, which NumPy lacks. "
                f"Install {library}, or export the part"
            ) from error
        return values[()] if spec.kind == "scalar" else values


ArrayReader = Callable[[StoredArray], memoryview]
# In the metadata of a safetensors file: JSON with all that is not an array.
VALUES = "keepstep:values"
_TORCH_TYPES = {code: name for name, code in SAFETENSORS_TYPES.items()}


def resolve_export_path(output: str | os.PathLike[str], part: str, format: str) -> Path:
    """Return the file or folder that an export to ``output`` creates.

    safetensors writes one file. If ``output`` is a folder, that file is named after ``part``, the
    object to export, such as "model". The other formats write a folder. Raises StateError if the
    export cannot work.
    """
    if format not in WRITERS:
        raise StateError(f"format: must be {' or '.join(WRITERS)}, not {format!r}")
    if format == "safetensors":
        return choose_output_file(output, f"{part}.safetensors")
    path = Path(output)
    if format == "dcp" and find_spec("torch") is None:
        raise StateError(
            "format: dcp needs PyTorch on this machine. "
            "Install keepstep[torch], or use the format safetensors"
        )
    if path.exists() and (not path.is_dir() or any(path.iterdir())):
        raise StateError(
            f"{path} exists already, and {format} needs a new or empty folder. Choose another path"
        )
    return path.resolve()


@contextmanager
def make_scratch_folder(target: Path) -> Iterator[Path]:
    """Yield a hidden, temporary folder beside ``target``, from which a result can be renamed to it.

    Where the system allows it, the yielded path goes through an open file descriptor, so that
    another user cannot redirect our writes by swapping the folder.
    """
    folder = target.with_name(f".{target.name}.{uuid.uuid4().hex[:8]}.part")
    folder.mkdir(mode=0o700, parents=True)
    with _hold_new_folder(folder) if HAS_DIR_FD else nullcontext(folder) as safe_path:
        try:
            yield safe_path
        finally:
            # ``safe_path`` may be a link in /proc, which ``rmtree`` would refuse without the "/.".
            # This only empties the folder, so we then remove it by its name.
            shutil.rmtree(f"{safe_path}/.", ignore_errors=True)
            with suppress(OSError):
                folder.rmdir()


@contextmanager
def _hold_new_folder(folder: Path) -> Iterator[Path]:
    """Yield a path that leads to ``folder``, even if someone renames or replaces that folder.

    A job that can write to its parent could swap it for a link. So we open the folder, and go
    through its file descriptor. That needs Linux. Raises OSError.
    """
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        by_handle = Path(f"/proc/self/fd/{handle}")
        safe_path = by_handle if by_handle.exists() else folder
        # We have just made the folder. If it is not empty or not ours, the swap has already
        # happened.
        if os.listdir(handle) or os.fstat(handle).st_uid != _find_own_uid(safe_path):
            raise PermissionError(
                f"another user has replaced {folder}. Export into a folder of your own"
            )
        yield safe_path
    finally:
        os.close(handle)


def _find_own_uid(folder: Path) -> int:
    """Return the owner of our new files in ``folder``.

    A network file system may map us to another user.
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        return os.fstat(file.fileno()).st_uid


def export_tree(tree: Any, read: ArrayReader, target: Path, format: str) -> None:
    """Write a tree to ``target`` in an export format.

    ``tree`` is a LoraAdapter for the format peft. Raises StateError, OSError.
    """
    with make_scratch_folder(target) as scratch:
        WRITERS[format](tree, read, scratch / "result")
        os.replace(scratch / "result", target)
    # Every name in a PEFT model begins with BASE. Such an export works, but needs a warning.
    peft_name = next((name for name, _ in iter_named_values(tree) if name.startswith(BASE)), None)
    if peft_name:
        text = (
            f"this is a PEFT model, with names such as {peft_name}. "
            "from_pretrained cannot read it. For LoRA, use the format peft"
        )
        warnings.warn(text, CheckpointWarning, stacklevel=1)


def iter_named_values(tree: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Yield (dotted name, value) for each array, and for each largest branch without arrays."""
    # Split the root even if it has no arrays, because the root itself has no name.
    if isinstance(tree, dict | list | tuple) and (not path or _has_arrays(tree)):
        for key, value in tree.items() if isinstance(tree, dict) else enumerate(tree):
            yield from iter_named_values(value, (*path, key))
    else:
        yield dotted_name(path), tree


def map_arrays(tree: Any, make: Callable[[StoredArray], Any]) -> Any:
    """Return a copy of the tree with ``make(array)`` in place of each array."""
    if isinstance(tree, dict):
        return type(tree)({key: map_arrays(value, make) for key, value in tree.items()})
    if isinstance(tree, list | tuple):
        return type(tree)(map_arrays(value, make) for value in tree)
    return make(tree) if isinstance(tree, StoredArray) else tree


def as_tensor(data: memoryview, dtype: str, shape: tuple[int, ...]) -> torch.Tensor:
    """Return a torch tensor that uses the memory of ``data``."""
    import torch

    torch_dtype = getattr(torch, dtype)
    # ``frombuffer`` refuses an empty buffer.
    return (
        torch.frombuffer(data, dtype=torch_dtype).view(shape)
        if len(data)
        else torch.empty(shape, dtype=torch_dtype)
    )


def _has_arrays(tree: Any) -> bool:
    if isinstance(tree, dict | list | tuple):
        return any(map(_has_arrays, tree.values() if isinstance(tree, dict) else tree))
    return isinstance(tree, StoredArray)


def _type_code(array: StoredArray) -> str:
    """Return the name of the array's dtype in safetensors. Raises StateError if it has none."""
    code = safetensors_type(array.spec)
    if code is None:
        raise StateError(
            f"cannot export {array.spec.path}, because it has the type {array.spec.dtype}. "
            "Read it with keepstep.load"
        )
    return code


def _write_safetensors(tree: Any, read: ArrayReader, path: Path) -> None:
    """Write the tree's arrays under dotted names, and its other values as metadata."""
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
        warnings.warn(
            f"{len(values)} values are not arrays, such as {min(values)}. "
            "They are in the file's metadata",
            CheckpointWarning,
            stacklevel=1,
        )
    layout = plan_layout([replace(array.spec, path=name) for name, array in arrays], metadata)
    with path.open("wb") as file:
        file.write(layout.prefix)
        # Write the arrays in the order in which the layout has placed them.
        for index in sorted(range(len(arrays)), key=layout.offsets.__getitem__):
            _, array = arrays[index]
            file.write(read(array))
        file.flush()
        os.fsync(file.fileno())


def _write_dcp(tree: Any, read: ArrayReader, path: Path) -> None:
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
            return as_tensor(read(array), _TORCH_TYPES[_type_code(array)], array.spec.shape)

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


def _write_peft(adapter: LoraAdapter, read: ArrayReader, path: Path) -> None:
    """Write a LoRA adapter as a folder that PEFT can load, and warn of the values left out."""
    path.mkdir()
    _write_safetensors(adapter.weights, read, path / "adapter_model.safetensors")
    (path / "adapter_config.json").write_text(json.dumps(adapter.config, indent=2))
    names = adapter.left_out
    if names:
        text = (
            f"{len(names)} values are outside the PEFT model, such as {names[0]}. "
            "To get them, use the format safetensors"
        )
        warnings.warn(text, CheckpointWarning, stacklevel=1)


WRITERS: dict[str, Callable[[Any, ArrayReader, Path], None]] = {
    "safetensors": _write_safetensors,
    "dcp": _write_dcp,
    "peft": _write_peft,
}
