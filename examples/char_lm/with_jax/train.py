"""Train a small transformer to continue a text, with JAX and Optax.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it on several nodes and resumes after a failure, bit for bit.
"""

from __future__ import annotations

import argparse
import hashlib
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from model import continue_text, initialize, transformer

import keepstep
from keepstep.data import Batches, timed


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--text", type=Path, metavar="FILE", help="the text to learn; default: the help topics that come with Python")
    parser.add_argument("--steps", type=int, default=500)
    parser.add_argument("--batch-size", type=int, default=16, help="samples per step, all ranks together")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--layers", type=int, default=3)
    parser.add_argument("--heads", type=int, default=4)
    parser.add_argument("--context", type=int, default=64)
    parser.add_argument("--learning-rate", type=float, default=2e-3)
    parser.add_argument("--precision", choices=["float32", "bfloat16"], default="float32")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sample", type=int, default=200, help="characters to generate at the end")
    return parser.parse_args()


def read_text(file: Path | None) -> tuple[np.ndarray, np.ndarray]:
    """Return the alphabet, and one token per byte of the text. This is fast, because every restart repeats it."""
    text = "".join(topics.values()).encode("ascii", "ignore") if file is None else file.read_bytes()
    characters = np.frombuffer(text, dtype=np.uint8)
    alphabet = np.flatnonzero(np.bincount(characters))
    token_of = np.zeros(256, dtype=np.int32)
    token_of[alphabet] = np.arange(len(alphabet))
    return alphabet, token_of[characters]


def build(args: argparse.Namespace, vocabulary: int) -> tuple[Any, Any]:
    """Return the first state, and a function from (state, this rank's rows of tokens) to (next state, metrics)."""
    mesh = Mesh(jax.devices(), "data")
    replicated, split = NamedSharding(mesh, PartitionSpec()), NamedSharding(mesh, PartitionSpec("data"))

    def schedule(step: jax.Array) -> jax.Array:
        decay = 0.05 + 0.95 * 0.5 * (1 + jnp.cos(jnp.pi * jnp.minimum(1.0, step / args.steps)))
        return args.learning_rate * jnp.minimum((step + 1) / max(1, args.steps // 20), decay)

    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule, weight_decay=0.1))

    @jax.jit(out_shardings=replicated)
    def first_state(parameters: Any) -> Any:
        return {"parameters": parameters, "optimizer": optimizer.init(parameters), "key": jax.random.key(args.seed), "step": 0}

    def loss_of(parameters: Any, rows: jax.Array, key: jax.Array) -> jax.Array:
        logits = transformer(optax.tree.cast(parameters, args.precision), rows[:, :-1], args.heads, key)
        return optax.softmax_cross_entropy_with_integer_labels(logits.astype(jnp.float32), rows[:, 1:]).mean()

    @jax.jit(out_shardings=replicated, donate_argnums=0)
    def train_step(state: Any, rows: jax.Array) -> Any:
        loss, gradients = jax.value_and_grad(loss_of)(state["parameters"], rows, jax.random.fold_in(state["key"], state["step"]))
        updates, moments = optimizer.update(gradients, state["optimizer"], state["parameters"])
        state = state | {"parameters": optax.apply_updates(state["parameters"], updates), "optimizer": moments, "step": state["step"] + 1}
        return state, {"loss": loss, "lr": schedule(state["step"])}

    state = first_state(initialize(args.seed, vocabulary, args.width, args.layers, args.context))
    return state, lambda state, rows: train_step(state, jax.make_array_from_process_local_data(split, rows))


def digest(parameters: Any) -> str:
    return hashlib.sha256(b"".join(np.asarray(array).tobytes() for array in jax.tree.leaves(parameters))).hexdigest()


def main() -> None:
    args = parse_arguments()
    run = keepstep.start()
    if run.force_fp32:  # for `keepstep study precision`
        args.precision = "float32"
    alphabet, tokens = read_text(args.text)
    state, train_step = build(args, len(alphabet))
    samples = (len(tokens) - 1) // args.context
    data = Batches(samples - samples % jax.device_count(), args.batch_size, seed=args.seed)  # all devices need equally many rows
    state = run.restore(state=state, data=data).state

    window = np.arange(args.context + 1)
    batches = timed(tokens[numbers[:, None] * args.context + window] for numbers in data.forever())
    while run.steps < args.steps and not run.should_stop:
        state, metrics = train_step(state, next(batches))
        # Print before run.step, so that a failure in between repeats this line instead of losing it.
        print(f"step={run.steps + 1} loss={metrics['loss']:.6f}", flush=True)
        run.step(state=state, **metrics)

    if run.rank == 0 and run.steps >= args.steps:
        parameters = jax.device_get(state["parameters"])  # a local copy, because the other ranks take no part from here on
        print(f"weights={digest(parameters)}", flush=True)
        written = continue_text(parameters, args.heads, [int(tokens[0])], args.sample, args.seed)
        print(bytes(alphabet[written].tolist()).decode(errors="replace"), flush=True)


if __name__ == "__main__":
    main()
