"""Measures how long a PyTorch rank waits for data and for other ranks.

It touches no tensor and never waits for a GPU. DDP waits for its all-reduces in a callback that
autograd runs after the last gradient. We queue one callback before it and one after it. The time
between them is the communication that computing did not hide. Under ``no_sync``, nothing runs
between them.

fully_shard waits around each module. We time the functions in which it does, so its copies into and
out of the collectives' buffers count too. Under FullyShardedDataParallel, we time each wait for a
collective on CPUs, and for another stream on GPUs.

DDP's own counters sample few steps, and miss the broadcast of buffers. A communication hook would
change how gradients are summed, and a model can have only one.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from keepstep.common.stopwatch import COMMUNICATION, STOPWATCH
from keepstep.frameworks.pytorch.loaders.timing import time_loaders
from keepstep.frameworks.pytorch.state.fsdp import fsdp_groups, is_sharded_over_all
from keepstep.frameworks.pytorch.wrappers import find_ddp_modules, list_modules
from keepstep.patches.pytorch import DATA_TIMING, DDP_TIMING, FSDP_TIMING

# Methods of fully_shard's groups. On CPUs, the call that starts a collective blocks. On
# accelerators, it runs on another stream, and we time the calls that make the current stream wait
# for that.
FSDP_ON_HOST = ("unshard", "wait_for_unshard", "post_backward")
FSDP_ON_DEVICE = ("wait_for_unshard", "post_backward", "finalize_backward")
MAX_PENDING = 4096  # waits that the GPU has not reached yet


def _after_backward(callback: Callable[[], None]) -> None:
    """Have autograd call ``callback`` at the end of the running backward pass."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


class HostTimer:
    """Times communication on CPUs, where a collective blocks its caller."""

    def __init__(self) -> None:
        self._begun: float | None = None

    def start(self) -> None:
        self._begun = perf_counter()

    def stop(self) -> None:
        begun = self._begun
        self._begun = None
        if begun is not None:
            STOPWATCH.add(COMMUNICATION, perf_counter() - begun)


class DeviceTimer:
    """Times communication on an accelerator, where a collective blocks only the stream.

    A wait counts once the device has passed it.
    """

    def __init__(self, device: torch.device) -> None:
        self._is_capturing = getattr(
            torch.get_device_module(device), "is_current_stream_capturing", lambda: False
        )
        self._begun: torch.Event | None = None
        self._pending_waits: deque[tuple[torch.Event, torch.Event]] = deque(maxlen=MAX_PENDING)

    def start(self) -> None:
        self._begun = self._record_event()

    def stop(self) -> None:
        """End this wait, and add the times of all waits that the device has passed by now."""
        begun = self._begun
        self._begun = None
        if begun is None or (ended := self._record_event()) is None:
            return
        self._pending_waits.append((begun, ended))
        # If the GPU is broken, leave it to the script's own next call to report that.
        with contextlib.suppress(RuntimeError):
            while self._pending_waits:
                begun, ended = self._pending_waits[0]
                if not ended.query():
                    break
                self._pending_waits.popleft()
                elapsed_ms = begun.elapsed_time(ended)
                STOPWATCH.add(COMMUNICATION, max(0.0, elapsed_ms / 1000))

    def _record_event(self) -> torch.Event | None:
        """Record a timing event on the current stream. Return None if that is not possible now."""
        with contextlib.suppress(RuntimeError):  # the script's own next call reports a broken GPU
            if not self._is_capturing():  # events in a captured graph have no times
                stream = torch.accelerator.current_stream()
                return stream.record_event(torch.Event(stream.device, enable_timing=True))
        return None


class TimingHooks:
    """Installs and removes the hooks that time a rank's waits for data and for other ranks."""

    def __init__(self, device: torch.device) -> None:
        self._timer = HostTimer() if device.type == "cpu" else DeviceTimer(device)
        self._is_on_host = device.type == "cpu"
        self._hooks = contextlib.ExitStack()

    def watch(self, parts: dict[str, Any]) -> None:
        """Measure all data loaders, and the DDP and FSDP modules among ``parts``.

        This replaces earlier hooks.
        """
        self.close()
        DATA_TIMING.attempt(time_loaders, STOPWATCH, self._hooks)
        modules = [ddp for ddp in find_ddp_modules(parts).values() if ddp.process_group.size() > 1]
        if modules:
            DDP_TIMING.attempt(self._watch_ddp, modules)
        FSDP_TIMING.attempt(self._watch_fsdp, parts)

    def close(self) -> None:
        self._hooks.close()

    def _watch_ddp(self, modules: list[DistributedDataParallel]) -> None:
        """Time DDP's broadcast of buffers, and its wait for gradients after each backward pass."""
        DDP_TIMING.check(torch=torch)
        # A model with buffers, such as batch norm, also waits for other ranks before its forward
        # pass.
        self._hooks.push(
            DDP_TIMING.decorate(DistributedDataParallel, _sync_buffers=self._wrap_with_timer)
        )
        for ddp in modules:
            trainable = [
                param for param in ddp.parameters() if param.requires_grad and param.is_leaf
            ]
            # The hook only has to run once in each backward pass, to queue our callbacks. So one
            # parameter is enough, unless a pass may leave it out. Then also hook the last one.
            hooked_params = trainable[:1]
            if ddp.find_unused_parameters or ddp.static_graph:
                hooked_params += trainable[-1:]
            for param in hooked_params:
                self._hooks.enter_context(
                    param.register_post_accumulate_grad_hook(self._on_gradient)
                )

    def _watch_fsdp(self, parts: dict[str, Any]) -> None:
        """Time the waits of fully_shard, or else those of FullyShardedDataParallel."""
        # Time only a model that FSDP spreads over all ranks. A single rank waits for no other.
        if not is_sharded_over_all(parts) or torch.distributed.get_world_size() == 1:
            return
        fully_shard_group = next(fsdp_groups(list_modules(parts)), None)
        # All groups of fully_shard have the same class, so one group shows what to wrap.
        if fully_shard_group:
            FSDP_TIMING.check(FSDPParamGroup=fully_shard_group)
            methods = FSDP_ON_HOST if self._is_on_host else FSDP_ON_DEVICE
            self._hooks.push(
                FSDP_TIMING.decorate(
                    type(fully_shard_group), **dict.fromkeys(methods, self._wrap_with_timer)
                )
            )
            return
        # The model uses FullyShardedDataParallel, so time each of the rank's waits.
        FSDP_TIMING.check(torch=torch)
        if self._is_on_host:
            self._hooks.push(
                FSDP_TIMING.decorate(torch.distributed.Work, wait=self._time_host_wait)
            )
        else:
            self._hooks.push(
                FSDP_TIMING.decorate(torch.cuda.Stream, wait_stream=self._time_stream_wait)
            )

    def _time_host_wait(self, wait: Any) -> Any:
        return torch.compiler.disable(STOPWATCH.timed(COMMUNICATION, wait))

    def _time_stream_wait(self, wait: Any) -> Any:
        """Wrap ``Stream.wait_stream``, and time it only if the stream that computes is waiting."""
        timed = self._wrap_with_timer(wait)

        def call(waiter: torch.cuda.Stream, stream: torch.cuda.Stream) -> Any:
            is_computing = waiter == torch.cuda.current_stream(waiter.device)
            return timed(waiter, stream) if is_computing else wait(waiter, stream)

        # Keep torch.compile from tracing the timer.
        return torch.compiler.disable(call)

    def _wrap_with_timer(self, function: Any) -> Any:
        """Wrap ``function``, so that the time in it counts as waiting for other ranks."""

        def call(*args: Any, **options: Any) -> Any:
            self._timer.start()
            result = function(*args, **options)
            self._timer.stop()
            return result

        # Keep torch.compile from tracing the timer.
        return torch.compiler.disable(call)

    def _on_gradient(self, param: torch.Tensor) -> None:
        """During a backward pass, queue the callback that starts the timer before DDP's wait."""
        if not torch.compiler.is_compiling():
            _after_backward(self._before_wait)

    def _before_wait(self) -> None:
        """Start the timer, and queue its stop behind DDP's wait for the all-reduces."""
        _after_backward(self._timer.stop)  # DDP's callback is in the queue by now
        self._timer.start()
