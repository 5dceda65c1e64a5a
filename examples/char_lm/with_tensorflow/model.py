"""A small character-level transformer: pre-norm blocks, causal attention, dropout."""

from __future__ import annotations

import numpy as np
import tensorflow as tf
import tf_keras as keras
from tf_keras import layers


class Block(layers.Layer):
    """Input and output have the shape (batch, time, width)."""

    def __init__(self, width: int, heads: int, dropout: layers.Dropout) -> None:
        super().__init__()
        self.heads = heads
        self.dropout = dropout
        self.norm_attention = _norm(width)
        self.query_key_value = _linear(width, 3 * width)
        self.projection = _linear(width, width)
        self.norm_feed = _norm(width)
        self.widen = _linear(width, 4 * width)
        self.narrow = _linear(4 * width, width)

    def call(self, x: tf.Tensor) -> tf.Tensor:
        _, time, width = x.shape
        size = width // self.heads
        parts = tf.reshape(self.query_key_value(self.norm_attention(x)), (-1, time, 3, self.heads, size))
        query, key, value = tf.unstack(tf.transpose(parts, (2, 0, 3, 1, 4)))
        future = np.triu(np.full((time, time), -1e9, dtype=np.float32), 1)
        attended = tf.nn.softmax(tf.matmul(query, key, transpose_b=True) * size**-0.5 + future) @ value
        x += self.dropout(self.projection(tf.reshape(tf.transpose(attended, (0, 2, 1, 3)), (-1, time, width))))
        return x + self.dropout(self.narrow(tf.nn.gelu(self.widen(self.norm_feed(x)))))


class Transformer(layers.Layer):
    """Map tokens (batch, time) to logits (batch, time, vocabulary). ``time`` is at most ``context``."""

    def __init__(self, vocabulary: int, width: int, blocks: int, heads: int, context: int, dropout: float = 0.1) -> None:
        super().__init__()
        self.context = context
        self.token = self.add_weight("token", (vocabulary, width), initializer=_normal())
        self.position = self.add_weight("position", (context, width), initializer=_normal())
        self.dropout = _built(layers.Dropout(dropout), width)
        self.blocks = [Block(width, heads, self.dropout) for _ in range(blocks)]
        self.norm = _norm(width)
        self.head = _linear(width, vocabulary, bias=False)

    def call(self, tokens: tf.Tensor) -> tf.Tensor:
        x = self.dropout(tf.gather(self.token, tokens) + self.position[: tokens.shape[1]])
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))

    def continue_text(self, tokens: list[int], count: int, seed: int) -> list[int]:
        """Return ``tokens`` with ``count`` sampled tokens appended."""
        for number in range(count):
            logits = self(tf.constant([tokens[-self.context :]]), training=False)[:, -1]
            tokens = [*tokens, int(tf.random.stateless_categorical(logits, 1, (seed, number))[0, 0])]
        return tokens


def _normal() -> keras.initializers.Initializer:
    return keras.initializers.RandomNormal(stddev=0.02)


def _linear(inputs: int, outputs: int, bias: bool = True) -> layers.Layer:
    layer = layers.EinsumDense("bti,io->bto", (None, outputs), bias_axes="o" if bias else None, kernel_initializer=_normal())
    return _built(layer, inputs)


def _norm(width: int) -> layers.Layer:
    return _built(layers.LayerNormalization(epsilon=1e-5), width)


def _built(layer: layers.Layer, width: int) -> layers.Layer:
    """Create the layer's variables now. That is faster than a first call of the model, and every restart repeats it."""
    layer.build(tf.TensorShape((None, None, width)))
    return layer
