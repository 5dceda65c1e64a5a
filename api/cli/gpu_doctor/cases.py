"""The cases of `keepstep doctor --gpu`: each has a script, faults, and a right outcome. PURE."""

import math
from dataclasses import dataclass, replace
from typing import Any

# Ten right resumes, and four that the repeated step must catch.
MANY_RESUMES = (*["kill"] * 10, *["forget optimizer", "forget data"] * 2)
BYTES_PER_WEIGHT = 12  # with AdamW's two averages
MAX_LAYERS = 20
MIN_LAYER_BYTES = 10**7
WEIGHTS_PER_SQUARED_WIDTH = 12  # in a layer
HEAD_WIDTH = 64
GPU_BYTES_PER_SAMPLE = 12 * 10**9
MAX_BATCH = 16
TIMED_BARE_STEPS = 60


@dataclass(frozen=True)
class Case:
    """A job that gets one of its ``faults`` at each start. ``job/doctor_plan.py`` injects them.

    ``is_exact``: each resume must be exact, and the weights must be those of a bare run.
    ``libraries``: what it needs besides torch. On a GPU, it also needs the ``gpu_libraries``.
    ``snapshot_every``: steps; None is KeepStep's default. ``may_block``: it is right that a write
    of the script makes snapshots block.
    """

    name: str
    command: str
    faults: tuple[str, ...] = ("kill",)
    framework: str = "pytorch"
    libraries: tuple[str, ...] = ()
    gpu_libraries: tuple[str, ...] = ()
    is_exact: bool = False
    may_block: bool = False
    measures_costs: bool = False
    snapshot_every: int | None = 4
    fault_every: int = 16  # steps
    last_steps: int = 5  # after the last fault

    @property
    def bare_case(self) -> Case | None:
        """The training without faults to compare with, if this case needs one."""
        if self.measures_costs:
            return replace(self, faults=(), last_steps=TIMED_BARE_STEPS)
        return replace(self, faults=(), last_steps=self.plan["steps"]) if self.is_exact else None

    @property
    def plan(self) -> dict[str, Any]:
        """Each fault comes just before a snapshot, so that a restart has steps to repeat."""
        faults = [(fault, n * self.fault_every - 1) for n, fault in enumerate(self.faults, 1)]
        return {"faults": faults, "steps": len(faults) * self.fault_every + self.last_steps}


_EXACT = Case("DDP", "gpt.py --deterministic", is_exact=True)
_COMPILED = Case("torch.compile", "gpt.py --layers 1 --compile default", gpu_libraries=("triton",))
_TRAINER = Case(
    "Trainer", "llama.py", framework="transformers", libraries=("transformers", "accelerate")
)
SHORT_CASES = (
    replace(_EXACT, faults=("kill", "freeze", "out of memory")),
    Case("forgotten state", "gpt.py", ("kill", "forget optimizer", "forget data")),
    Case("device-side assert", "gpt.py", ("assert",)),
)
FURTHER_CASES = (
    replace(_EXACT, name="FSDP 2", command="gpt.py --deterministic --wrap fsdp"),
    replace(
        _EXACT,
        name="another stream",
        command="gpt.py --deterministic --side-stream",
        may_block=True,
    ),
    Case("flash attention", "gpt.py", MANY_RESUMES),
    Case("fp16, scaler", "gpt.py --dtype float16", MANY_RESUMES),
    Case("ResNet-50, Lightning", "resnet.py", MANY_RESUMES, "lightning", ("lightning",)),
    _COMPILED,
    replace(
        _COMPILED,
        name="CUDA graphs",
        command="gpt.py --layers 1 --compile reduce-overhead --wrap none",
    ),
    # With a small batch, the optimizer's state would take more of the GPU than a step does.
    Case("FSDP 2, CPU offload", "gpt.py --wrap offload --batch 1 --layers 8"),
    _TRAINER,
    replace(
        _TRAINER, name="LoRA", command="llama.py --lora", libraries=(*_TRAINER.libraries, "peft")
    ),
    replace(
        _TRAINER,
        name="QLoRA",
        command="llama.py --lora --quantize",
        libraries=(*_TRAINER.libraries, "peft", "bitsandbytes"),
    ),
    Case("FP8", "gpt.py --fp8", libraries=("transformer_engine for FP8",)),
    Case(
        "JAX", "with_jax.py", framework="jax", libraries=("jax",), gpu_libraries=("jax for GPUs",)
    ),
)


def list_cases(is_full: bool, state_bytes: int, gpu_bytes: int = 0) -> list[Case]:
    """Return the cases to run. The last one measures the costs of a state of ``state_bytes``.

    ``gpu_bytes``: the memory of the smallest GPU, which sets that case's batch.
    """
    batch = min(MAX_BATCH, max(1, gpu_bytes // GPU_BYTES_PER_SAMPLE))
    layers = min(MAX_LAYERS, math.ceil(state_bytes / MIN_LAYER_BYTES))
    width = math.sqrt(state_bytes / layers / BYTES_PER_WEIGHT / WEIGHTS_PER_SQUARED_WIDTH)
    heads = max(1, round(width / HEAD_WIDTH))
    command = f"gpt.py --wrap fsdp --batch {batch} --layers {layers} --width {heads * HEAD_WIDTH}"
    costs = Case("large state", command, measures_costs=True, snapshot_every=48, fault_every=240)
    return [*SHORT_CASES, *(FURTHER_CASES if is_full else ()), costs]
