"""Makes one step with fully_shard and CPU offload, and prints how many tensors the restore has put on the device."""

import torch
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.utils._python_dispatch import TorchDispatchMode

import keepstep


class UploadCounter(TorchDispatchMode):
    uploads = 0

    def __torch_dispatch__(self, function, types, args=(), options=None):
        result = function(*args, **options or {})
        self.uploads += isinstance(result, torch.Tensor) and result.device.type == run.device.type and result.numel() == WIDTH**2
        return result


WIDTH = 32
run = keepstep.start()
model = fully_shard(torch.nn.Linear(WIDTH, WIDTH, bias=False, device=run.device), offload_policy=CPUOffloadPolicy(pin_memory=False))
optimizer = torch.optim.AdamW(model.parameters())
with UploadCounter() as counter:
    run.restore(model=model, optimizer=optimizer)
print("uploads=", counter.uploads)
print("moments=", len(optimizer.state[model.weight]))
model(torch.ones(WIDTH, device=run.device)).sum().backward()
optimizer.step()
run.step()
