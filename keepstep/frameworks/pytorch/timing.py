"""Measures how long a PyTorch rank waits for data and for other ranks. It touches no tensor and never waits for a GPU.

DDP waits for its all-reduces in a callback that autograd runs after the last gradient. We queue one callback before it and one after it.
The time between them is the communication that computing did not hide. Under ``no_sync``, nothing runs between them.

FSDP waits around each module. We time the functions in which it does, so its copies into and out of the collectives' buffers count too.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from time import perf_counter
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from keepstep.frameworks.patching import patched
from keepstep.frameworks.pytorch.unsharded import is_sharded_over_all
from keepstep.frameworks.pytorch.wrapping import ddp_modules
from keepstep.rank.stopwatch import COMMUNICATION, DATA_WAIT, STOPWATCH

# (module, class, method). ``__iter__`` starts the worker processes, by default in each epoch.
LOADING = (
    ("torch.utils.data.dataloader", "_BaseDataLoaderIter", "__next__"),
    ("torch.utils.data.dataloader", "DataLoader", "__iter__"),
    ("torchdata.stateful_dataloader", "StatefulDataLoader", "__iter__"),
)
# (module below torch.distributed.fsdp, class or "", functions). On CPUs, the call that starts a collective blocks. On accelerators,
# it runs on another stream, and we time the calls that make the current stream wait for that.
_GROUP = "_fully_shard._fsdp_param_group", "FSDPParamGroup"
FSDP_ON_HOST = ((*_GROUP, "unshard wait_for_unshard post_backward"), ("_runtime_utils", "", "_unshard _reduce_grad _reduce_grad_no_shard"))
FSDP_ON_DEVICE = (
    (*_GROUP, "wait_for_unshard post_backward finalize_backward"),
    ("fully_sharded_data_parallel", "", "_pre_forward_unshard"),
    ("_runtime_utils", "", "_pre_backward_hook _post_backward_final_callback"),
)
MAX_PENDING = 4096  # waits that the GPU has not reached yet
_after_backward = torch.autograd.Variable._execution_engine.queue_callback


class HostTimer:
    """Times communication on CPUs, where a collective blocks its caller."""

    def __init__(self) -> None:
        self._begun: float | None = None

    def start(self) -> None:
        self._begun = perf_counter()

    def stop(self) -> None:
        begun, self._begun = self._begun, None
        if begun is not None:
            STOPWATCH.add(COMMUNICATION, perf_counter() - begun)


class DeviceTimer:
    """Times communication on an accelerator, where a collective blocks only the stream. A wait counts once the device has passed it."""

    def __init__(self, device: torch.device) -> None:
        self._is_capturing = getattr(torch.get_device_module(device), "is_current_stream_capturing", lambda: False)
        self._begun: Any = None
        self._pending: deque[tuple[Any, Any]] = deque(maxlen=MAX_PENDING)

    def start(self) -> None:
        self._begun = self._record()

    def stop(self) -> None:
        begun, self._begun = self._begun, None
        if begun is None or (ended := self._record()) is None:
            return
        self._pending.append((begun, ended))
        with contextlib.suppress(RuntimeError):
            while self._pending and self._pending[0][1].query():
                begun, ended = self._pending.popleft()
                STOPWATCH.add(COMMUNICATION, max(0.0, begun.elapsed_time(ended) / 1000))

    def _record(self) -> Any:
        with contextlib.suppress(RuntimeError):  # the script's own next call reports a broken GPU
            if not self._is_capturing():  # events in a captured graph have no times
                stream = torch.accelerator.current_stream()
                return stream.record_event(torch.Event(stream.device, enable_timing=True))
        return None


class Timing:
    """Owns the hooks."""

    def __init__(self, device: torch.device) -> None:
        self._timer = HostTimer() if device.type == "cpu" else DeviceTimer(device)
        self._fsdp = FSDP_ON_HOST if device.type == "cpu" else FSDP_ON_DEVICE
        self._hooks = contextlib.ExitStack()

    def watch(self, parts: dict[str, Any]) -> None:
        """Measure all data loaders, and the DDP and FSDP modules among ``parts``. This replaces earlier hooks."""
        self.close()
        for module, name, method in LOADING:
            kind = getattr(sys.modules.get(module), name, None)
            self._wrap(kind, method, lambda function: STOPWATCH.timed(DATA_WAIT, function))
        modules = [ddp for ddp in ddp_modules(parts).values() if ddp.process_group.size() > 1]
        if modules:  # a model with buffers, such as batch norm, also waits for other ranks before its forward pass
            self._wrap(DistributedDataParallel, "_sync_buffers", self._timed)
        if is_sharded_over_all(parts) and torch.distributed.get_world_size() > 1:
            self._watch_fsdp()
        for ddp in modules:
            trainable = [param for param in ddp.parameters() if param.requires_grad and param.is_leaf]
            # One hook is enough, unless a pass may leave its parameter out.
            for param in trainable[:1] + (trainable[-1:] if ddp.find_unused_parameters or ddp.static_graph else []):
                self._hooks.enter_context(param.register_post_accumulate_grad_hook(self._on_gradient))

    def close(self) -> None:
        self._hooks.close()

    def _wrap(self, kind: Any, method: str, wrap: Any) -> None:
        self._hooks.enter_context(patched(kind, method, wrap))

    def _watch_fsdp(self) -> None:
        places = []
        for path, kind, names in self._fsdp:
            module = sys.modules.get(f"torch.distributed.fsdp.{path}")
            places += [(getattr(module, kind, None) if kind else module, name) for name in names.split()]
        if all(hasattr(*place) for place in places):  # in another version of torch, a part of the waits would pass for all
            for owner, name in places:
                self._wrap(owner, name, self._timed)

    def _timed(self, function: Any) -> Any:
        def call(*args: Any, **options: Any) -> Any:
            self._timer.start()
            result = function(*args, **options)
            self._timer.stop()
            return result

        return torch.compiler.disable(call)

    def _on_gradient(self, param: torch.Tensor) -> None:
        if not torch.compiler.is_compiling():
            _after_backward(self._before_wait)

    def _before_wait(self) -> None:
        _after_backward(self._timer.stop)  # DDP's callback is in the queue by now
        self._timer.start()
