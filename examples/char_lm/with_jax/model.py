"""A small character-level transformer: pre-norm blocks, causal attention, dropout. Its parameters are a tree of arrays."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

DROPOUT = 0.1
Parameters = dict[str, Any]


def initialize(seed: int, vocabulary: int, width: int, layers: int, context: int) -> Parameters:
    """Return new parameters. NumPy draws them, because every restart repeats this and JAX would have to compile first."""
    random = np.random.default_rng(seed)

    def normal(*shape: int) -> np.ndarray:
        return 0.02 * random.standard_normal(shape, np.float32)

    def linear(inputs: int, outputs: int) -> Parameters:
        return {"weight": normal(inputs, outputs), "bias": np.zeros(outputs, np.float32)}

    def norm() -> Parameters:
        return {"weight": np.ones(width, np.float32), "bias": np.zeros(width, np.float32)}

    def block() -> Parameters:
        attention = {"norm_attention": norm(), "query_key_value": linear(width, 3 * width), "projection": linear(width, width)}
        return attention | {"norm_feed": norm(), "expand": linear(width, 4 * width), "shrink": linear(4 * width, width)}

    return {
        "token": normal(vocabulary, width),
        "position": normal(context, width),
        "blocks": jax.tree.map(lambda *each: np.stack(each), *(block() for _ in range(layers))),  # stacked, so JAX compiles one block
        "norm": norm(),
        "head": normal(width, vocabulary),
    }


def transformer(parameters: Parameters, tokens: jax.Array, heads: int, key: jax.Array | None = None) -> jax.Array:
    """Map tokens (batch, time) to logits (batch, time, vocabulary). ``key`` turns dropout on."""

    def dropout(x: jax.Array, number: Any) -> jax.Array:
        return x if key is None else x * jax.random.bernoulli(jax.random.fold_in(key, number), 1 - DROPOUT, x.shape) / (1 - DROPOUT)

    def block(carried: tuple[jax.Array, Any], layer: Parameters) -> tuple[tuple[jax.Array, Any], None]:
        x, number = carried
        parts = _linear(layer["query_key_value"], _norm(layer["norm_attention"], x)).reshape(*tokens.shape, 3, heads, -1)
        attended = jax.nn.dot_product_attention(*jnp.unstack(parts, axis=2), is_causal=True)
        x += dropout(_linear(layer["projection"], attended.reshape(x.shape)), number)
        hidden = jax.nn.gelu(_linear(layer["expand"], _norm(layer["norm_feed"], x)), approximate=False)
        return (x + dropout(_linear(layer["shrink"], hidden), number + 1), number + 2), None

    x = dropout(parameters["token"][tokens] + parameters["position"][: tokens.shape[1]], 0)
    (x, _), _ = jax.lax.scan(block, (x, 1), parameters["blocks"])
    return _norm(parameters["norm"], x) @ parameters["head"]


def continue_text(parameters: Parameters, heads: int, tokens: list[int], count: int, seed: int) -> list[int]:
    """Return ``tokens`` with ``count`` sampled tokens appended."""
    context, random = len(parameters["position"]), np.random.default_rng(seed)
    predict = jax.jit(transformer, static_argnums=2)
    for _ in range(count):
        recent = tokens[-context:]
        padded = np.pad(recent, (0, context - len(recent)))  # one shape, so JAX compiles once
        logits = np.asarray(predict(parameters, padded[None], heads))[0, len(recent) - 1]
        tokens = [*tokens, int(np.argmax(logits + random.gumbel(size=len(logits))))]
    return tokens


def _linear(layer: Parameters, x: jax.Array) -> jax.Array:
    return x @ layer["weight"] + layer["bias"]


def _norm(layer: Parameters, x: jax.Array) -> jax.Array:
    return jax.nn.standardize(x.astype(jnp.float32), epsilon=1e-5).astype(x.dtype) * layer["weight"] + layer["bias"]
