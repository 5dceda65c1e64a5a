"""Train a small transformer to continue a text, with DistributedDataParallel.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it on several nodes and resumes after a failure, bit for bit.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import os
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
from model import Transformer
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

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
    parser.add_argument("--precision", choices=["float32", "bfloat16", "float16"], default="float32")
    parser.add_argument("--deterministic", action="store_true", help="on GPUs, use only kernels that give the same bits in every run")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--sample", type=int, default=200, help="characters to generate at the end")
    # A run alone saves nothing by default: a job is not allowed to bring an old output along with its code.
    output = Path("out/model") if "KEEPSTEP_JOB_ID" in os.environ else None
    parser.add_argument("--output", type=Path, default=output, metavar="FOLDER", help="for the model; default in a job: out/model")
    return parser.parse_args()


def read_text(file: Path | None) -> tuple[np.ndarray, np.ndarray]:
    """Return the alphabet, and one token per byte of the text. This is fast, because every restart repeats it."""
    text = "".join(topics.values()).encode("ascii", "ignore") if file is None else file.read_bytes()
    characters = np.frombuffer(text, dtype=np.uint8)
    alphabet = np.flatnonzero(np.bincount(characters))
    token_of = np.zeros(256, dtype=np.int64)
    token_of[alphabet] = np.arange(len(alphabet))
    return alphabet, token_of[characters]


def save_model(network: Transformer, alphabet: np.ndarray, args: argparse.Namespace) -> None:
    """Write the weights, and what it takes to build the network again. Token i stands for the byte ``alphabet[i]``."""
    args.output.mkdir(parents=True, exist_ok=True)
    torch.save({name: tensor.cpu() for name, tensor in network.state_dict().items()}, args.output / "weights.pt")
    config = {"alphabet": alphabet.tolist(), "width": args.width, "layers": args.layers, "heads": args.heads, "context": args.context}
    (args.output / "config.json").write_text(json.dumps(config))


def main() -> None:
    args = parse_arguments()
    run = keepstep.start()
    print(f"device={run.device}", flush=True)
    if args.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # cuBLAS reads it at the first matrix product
        torch.use_deterministic_algorithms(True)
    torch.manual_seed(args.seed)

    alphabet, text = read_text(args.text)
    tokens = torch.from_numpy(text).to(run.device)

    network = Transformer(len(alphabet), args.width, args.layers, args.heads, args.context).to(run.device)
    model = DistributedDataParallel(network)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.learning_rate, weight_decay=0.1)
    warm_up = max(1, args.steps // 20)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / warm_up, 0.05 + 0.95 * 0.5 * (1 + math.cos(math.pi * min(1.0, step / args.steps))))
    )
    autocast = torch.autocast(run.device.type, getattr(torch, args.precision), enabled=args.precision != "float32")
    scaler = torch.amp.GradScaler(run.device.type, enabled=args.precision == "float16")
    data = Batches((len(tokens) - 1) // args.context, args.batch_size, seed=args.seed)
    torch.manual_seed(args.seed + 1 + run.rank)  # different dropout on each rank
    run.restore(model=model, optimizer=optimizer, scheduler=scheduler, scaler=scaler, data=data)

    window = torch.arange(args.context + 1, device=run.device)
    batches = timed(tokens[torch.from_numpy(samples).to(run.device)[:, None] * args.context + window] for samples in data.forever())
    while run.steps < args.steps and not run.should_stop:
        rows = next(batches)
        optimizer.zero_grad(set_to_none=True)
        with autocast:
            loss = F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        # Print before run.step, so that a failure in between repeats this line instead of losing it.
        print(f"step={run.steps + 1} loss={loss.item():.6f}", flush=True)
        run.step(loss=loss, lr=scheduler.get_last_lr()[0])

    if run.rank == 0 and run.steps >= args.steps:
        digest = hashlib.sha256(b"".join(p.detach().cpu().numpy().tobytes() for p in network.parameters()))
        print(f"weights={digest.hexdigest()}", flush=True)
        if args.output is not None:
            save_model(network, alphabet, args)
        network.eval()
        begin = tokens[None, :1]
        written = network.continue_text(begin, args.sample, torch.Generator(run.device).manual_seed(args.seed))
        print(bytes(alphabet[written[0].cpu().numpy()].tolist()).decode(errors="replace"), flush=True)


if __name__ == "__main__":
    main()
