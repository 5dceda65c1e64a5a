"""``keepstep.load(path)``: reads a checkpoint without a server, and exports it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np

from keepstep.snapshot.checkpoints.consolidation import (
    ShardJoiner,
    extract_lora_adapter,
    iter_named_values,
    map_arrays,
)
from keepstep.snapshot.checkpoints.export_formats import (
    ExportFile,
    plan_peft,
    plan_pretrained,
    plan_safetensors,
    warn,
    warn_of_peft_names,
    write_dcp,
)
from keepstep.snapshot.checkpoints.export_target import (
    make_scratch_folder,
    resolve_export_path,
    write_export,
)
from keepstep.snapshot.checkpoints.local_reader import (
    StoredArray,
    StoredFiles,
    as_tensor,
    open_local_contents,
)
from keepstep.state.parts import unpack_sequences
from keepstep.state.saved_stages import unpack_stages
from keepstep.state.tree import StateError, numpy_type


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
        files = StoredFiles(open_local_contents(Path(path)))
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
        with a slash. The other formats write a folder. "pretrained" is for ``from_pretrained``,
        with the model's configuration and its weights in shards, or with its LoRA adapter. "peft"
        is that adapter. "dcp" is for ``torch.distributed.checkpoint``, and needs PyTorch.
        """
        target = resolve_export_path(path, part, format)
        if format == "dcp":
            with make_scratch_folder(target) as scratch:
                write_dcp(self._join_for_export(part), self._files, scratch / "result")
                os.replace(scratch / "result", target)
        else:
            write_export(self.plan_export(part, format), target, format)
        return target

    @_refuse_malformed()
    def plan_export(self, part: str, format: str) -> list[ExportFile]:
        """Return the files that ``export`` would write, in any format but "dcp"."""
        notes = self._stage_by_rank[0].rank_local
        if format == "peft" or (format == "pretrained" and part in notes.lora):
            adapter = extract_lora_adapter(self._join_part_as_dict(part), notes.lora.get(part))
            return plan_peft(adapter, self._files)
        tree = self._join_for_export(part)
        if format == "pretrained":
            return plan_pretrained(tree, self._files, notes.pretrained.get(part))
        return [plan_safetensors(tree, self._files, "model.safetensors")]

    def _join_for_export(self, part: str) -> dict[Any, Any]:
        """Return the tree of a part, and warn if other programs cannot use it alone."""
        tree = self._join_part_as_dict(part)
        if base_weights := self._stage_by_rank[0].rank_local.base_weights.get(part):
            warn(
                f"{len(base_weights)} quantized weights of {part} were not saved, such as "
                f"{next(iter(base_weights))}. Take them from the base model"
            )
        warn_of_peft_names(tree)
        return tree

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
            warn(f"NaN has ruined the checkpoint of step {self.step}. Use an earlier one")
        # The joiner compares the ranks' values by their digests. It lists those that differ, and
        # those that were tensor subclasses, for the warnings below.
        joiner = ShardJoiner(self._rank, cache(self._files.digest))
        tree = joiner.join_part(part, self._stage_by_rank)
        if names := joiner.differing:
            warn(
                f"{len(names)} values of {part} differ between the ranks, such as "
                f"{names[0] or part}. You get those of the lowest rank. Set `rank` to choose one"
            )
        if names := joiner.subclasses:
            warn(
                f"{len(names)} values of {part} were tensor subclasses, such as {names[0]}. "
                "You get the plain tensors inside them"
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
