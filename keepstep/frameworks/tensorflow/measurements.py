"""What a trial measures in TensorFlow: the size of gradients, operations, and an all-reduce."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import tensorflow as tf

from keepstep.frameworks.base import PreparedAllReduce
from keepstep.frameworks.exposed_communication import GPU, HOST, STEP_MARK, STREAM, TraceEvent
from keepstep.frameworks.tensorflow.keras_variables import unwrap_variable

_OPERATION = re.compile(r"[^:]+:(\w+)")  # name and type
_ONLY_WAITS = re.compile(r"\w*(Recv|PartitionedCall|While|If|Case)")  # for other threads


def gradient_bytes(parts: Collection[Any], optimizer_count: int) -> int | None:
    """Return the bytes of one step's gradients, which equal those of the trainable variables.

    ``parts`` are the objects that the script has passed to ``run.restore``. Return None if they
    have no trainable floats. Also return None if there are more models than optimizers, because
    one may be a teacher or an averaged copy, which gets no gradients.
    """
    variables_by_model = [
        trainable
        for part in parts
        if hasattr(type(part), "trainable_variables") and (trainable := part.trainable_variables)
    ]
    single_variables = [
        part for part in parts if isinstance(unwrap_variable(part), tf.Variable) and part.trainable
    ]
    if len(variables_by_model) > max(1, optimizer_count):
        return None
    # Count a variable only once, even if several parts share it.
    variables = {
        id(variable): variable
        for group in (*variables_by_model, single_variables)
        for variable in group
    }.values()
    sizes = ((math.prod(variable.shape), tf.as_dtype(variable.dtype)) for variable in variables)
    return sum(count * dtype.size for count, dtype in sizes if dtype.is_floating) or None


def read_trace_events(file: Path) -> Iterator[TraceEvent]:
    """Yield the steps of a trace, and the operations of the devices that train.

    In a trace, a plane is a device, and a line is one of its threads or streams. An event names its
    operation by an id in the plane's metadata. On GPUs we take the kernels of all streams. On CPUs
    we take the host's operations, under the names of their types.
    """
    from tensorflow.tsl.profiler.protobuf.xplane_pb2 import XSpace

    on_cpu = not tf.config.get_visible_devices("GPU")
    for plane in XSpace.FromString(file.read_bytes()).planes:
        names = {number: metadata.name for number, metadata in plane.event_metadata.items()}
        step_marks = {number: name for number, name in names.items() if name == STEP_MARK}
        operations = _find_operation_types(names) if on_cpu and plane.name == HOST else {}
        for lane, line in enumerate(plane.lines):
            has_kernels = plane.name.startswith(GPU) and line.name.startswith(STREAM)
            if has_kernels:
                wanted_names = names
            elif line.name.startswith("tf_data"):  # loading data is not training
                wanted_names = step_marks
            else:
                wanted_names = step_marks | operations
            for event in line.events:
                if event.metadata_id in wanted_names:
                    start_ns = line.timestamp_ns + event.offset_ps // 1000
                    yield TraceEvent(
                        plane.name,
                        lane,
                        wanted_names[event.metadata_id],
                        start_ns,
                        start_ns + event.duration_ps // 1000,
                    )


def _find_operation_types(names: dict[int, str]) -> dict[int, str]:
    """Return the type of each event that is an operation, by its id, unless that only waits."""
    type_by_id = {
        number: match[1] for number, name in names.items() if (match := _OPERATION.fullmatch(name))
    }
    return {number: kind for number, kind in type_by_id.items() if not _ONLY_WAITS.fullmatch(kind)}


def prepare_all_reduce(
    strategy: tf.distribute.Strategy, values: np.ndarray[Any, Any]
) -> PreparedAllReduce:
    """Put a float32 vector on this rank's devices, ready to be summed over all ranks."""
    local_device_count = len(strategy.extended.worker_devices)
    # Each local device gets an equal share, so that together they add ``values`` once.
    copies = strategy.run(lambda: tf.identity(values / local_device_count))

    def on_replica(copy: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        # An argument has no device, so ``identity`` puts it on this replica's.
        total = tf.distribute.get_replica_context().all_reduce("SUM", tf.identity(copy))
        return total, total[0]

    graph = tf.function(
        lambda copies: strategy.experimental_local_results(strategy.run(on_replica, (copies,))),
        autograph=False,
    )

    def run() -> tf.Tensor:
        total, first_element = graph(copies)[0]
        # Wait for the GPU by reading one element, because copying all would add to the time.
        first_element.numpy()
        return total

    return PreparedAllReduce(run, np.asarray)
