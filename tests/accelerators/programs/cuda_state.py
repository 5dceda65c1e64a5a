"""Warms up an optimizer as for a CUDA graph, restores it, and makes one more step. The stand-in computes no values."""

import torch

import keepstep
from keepstep.dataloading.seek_checks import global_generator_states, has_drawn
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker

run = keepstep.start()
weights = torch.nn.ParameterList(torch.zeros(1 << 18, device=run.device) for _ in range(8))
optimizer = torch.optim.AdamW(weights, capturable=True)
optimizer.param_groups[0]["lr"] = torch.tensor(0.1, device=run.device)
for weight in weights:
    weight.grad = torch.zeros_like(weight)
optimizer.step()


class Callback:
    def __init__(self):
        self.noise = torch.Generator(run.device)


class Buffer:
    """A second copy of it does not fit on the device."""

    rows = torch.zeros(48 << 20, dtype=torch.uint8, device=run.device)

    def state_dict(self):
        return {"rows": self.rows}

    def load_state_dict(self, state):
        self.rows.copy_(state["rows"])


def addresses():
    return [one.data_ptr() for one in (optimizer.param_groups[0]["lr"], *(t for entry in optimizer.state.values() for t in entry.values()))]


def offsets():
    return [one.get_offset() for one in (torch.cuda.default_generators[run.device.index], noise, callback.noise)]


tree = [torch.zeros(1 << 20, device=run.device)]
torch.cuda.empty_cache()
torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + (30 << 20)) / torch.cuda.mem_get_info()[1])
noise, callback, before, memory = torch.Generator(run.device), Callback(), addresses(), torch.cuda.memory_allocated()
torch.cuda.reset_peak_memory_stats()
attributes = AttributeTracker({"callback": callback}, {}, print)
run.restore(weights=weights, optimizer=optimizer, noise=noise, attributes=attributes, tree=tree, buffer=Buffer())
print(f"in_place= {addresses() == before}")
print(f"extra_bytes= {torch.cuda.max_memory_allocated() - memory}")
print(f"restored= {offsets()}")
generators = global_generator_states()
for generator in (None, noise, callback.noise):
    torch.rand(8, device=run.device, generator=generator)
print(f"drew= {has_drawn(generators, global_generator_states())}")
optimizer.step()
run.step()
print(f"saved= {offsets()}")
