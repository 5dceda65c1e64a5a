"""The JAX example without KeepStep's recovery: Orbax saves in the background every 100 steps, and JAX's own compilation cache is on."""

import os
import sys
from pathlib import Path

import jax
import numpy as np
import orbax.checkpoint as ocp

from keepstep.data import Batches

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "char_lm" / "with_jax"))
from train import build, digest, parse_arguments, read_text

args = parse_arguments()
jax.config.update("jax_compilation_cache_dir", os.path.abspath("cache"))
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0)
address = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
jax.distributed.initialize(address, int(os.environ["WORLD_SIZE"]), int(os.environ["RANK"]), coordinator_bind_address=address)
alphabet, tokens = read_text(args.text)
state, train_step = build(args, len(alphabet))
data = Batches((len(tokens) - 1) // args.context, args.batch_size, seed=args.seed)

with ocp.CheckpointManager(os.path.abspath("saved"), options=ocp.CheckpointManagerOptions(max_to_keep=3)) as manager:
    if done := manager.latest_step() or 0:
        state = manager.restore(done, args=ocp.args.StandardRestore(state))
    for step in range(done + 1, args.steps + 1):
        samples = data.samples(*divmod(step - 1, len(data)))
        state, metrics = train_step(state, tokens[samples[:, None] * args.context + np.arange(args.context + 1)])
        print(f"step={step} loss={metrics['loss']:.6f}", flush=True)
        if step % 100 == 0:
            manager.save(step, args=ocp.args.StandardSave(state))
print(f"weights={digest(state['parameters'])}", flush=True)
