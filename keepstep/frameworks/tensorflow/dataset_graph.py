"""Reads the graph of a tf.data pipeline. Only that shows ``deterministic=False``, or what a function in ``interleave`` does."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

MAX_ARRAY_BYTES = 64 * 2**20  # the graph holds a copy of the pipeline's arrays


def read_nodes(dataset: Any, arrays: list[Any]) -> list[Any]:
    """Return the operations of a dataset and its functions, or none if it is too large. ``arrays`` are its sources in memory."""
    try:
        if sum(map(_estimate_bytes, arrays)) > MAX_ARRAY_BYTES:
            return []
        variant = tf.data.experimental.to_variant(dataset)
        policy = tf.data.experimental.ExternalStatePolicy.IGNORE.value
        graph = tf.compat.v1.GraphDef.FromString(tf.raw_ops.DatasetToGraphV2(input_dataset=variant, external_state_policy=policy).numpy())
    except Exception:  # a dataset without a graph can still train
        return []
    return [*graph.node, *(node for function in graph.library.function for node in function.node_def)]


def _estimate_bytes(source: Any) -> int:
    sample = tf.nest.flatten(list(source.take(1)), expand_composites=True)
    return len(source) * sum(int(tf.strings.length(tf.io.serialize_tensor(tensor))) for tensor in sample)
