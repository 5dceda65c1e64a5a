"""The model and data of the PyTorch example, with parameters and optimizer state sharded by ``fully_shard``."""

import hashlib
import sys
from pathlib import Path

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional as F

import keepstep
from keepstep.data import Batches

sys.path.insert(0, str(Path(__file__).parents[2] / "examples" / "char_lm"))
from train import Transformer, parse_arguments, read_text

args = parse_arguments()
run = keepstep.start()
torch.manual_seed(args.seed)
tokens = torch.from_numpy(read_text(args.text)[1]).to(run.device)
model = Transformer(128, args.width, args.layers, args.heads, args.context)  # enough tokens for any ASCII text
fully_shard(model, mesh=init_device_mesh(run.device.type, (run.world_size,)))
optimizer = torch.optim.AdamW(model.parameters(), lr=args.learning_rate, weight_decay=0.1)
data = Batches((len(tokens) - 1) // args.context, args.batch_size, seed=args.seed)
torch.manual_seed(args.seed + 1 + run.rank)
run.restore(model=model, optimizer=optimizer, data=data)

batches = data.forever()
while run.steps < args.steps:
    rows = tokens[torch.from_numpy(next(batches))[:, None] * args.context + torch.arange(args.context + 1)].long()
    optimizer.zero_grad()
    loss = F.cross_entropy(model(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())
    loss.backward()
    optimizer.step()
    print(f"step={run.steps + 1} loss={loss.item():.6f}", flush=True)
    run.step(loss=loss)
digest = hashlib.sha256(b"".join(p.full_tensor().detach().cpu().numpy().tobytes() for p in model.parameters()))
print(f"weights={digest.hexdigest()}", flush=True)
