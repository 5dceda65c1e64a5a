"""Makes 5 steps without KeepStep, in the style that the argument names."""

import sys
import time

import torch
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

style = sys.argv[1]
torch.manual_seed(style == "other-weights")
model = torch.nn.Linear(2, 2)


class Subclass(torch.optim.Adam):
    def step(self):
        super().step()


def by_group():
    groups = optimizer.param_groups
    for group in groups:
        optimizer.param_groups = [group]
        optimizer.step()
    optimizer.param_groups = groups


def load():
    get_optimizer_state_dict(model, optimizer)
    saved = optimizer.state_dict()
    optimizer.load_state_dict(saved | {"state": {key: state | {"step": torch.tensor(100.0)} for key, state in saved["state"].items()}})


other = torch.optim.Adam(model.parameters())
kind = {"sgd": torch.optim.SGD, "subclass": Subclass}.get(style, torch.optim.Adam)
optimizer = kind([{"params": [parameter]} for parameter in model.parameters()])
update = torch.compile(optimizer.step, backend="eager") if style == "compiled" else by_group if style == "groups" else optimizer.step
if style == "calls":
    import keepstep

    keepstep.start()


def collate_in_bursts(steps):
    time.sleep(1.1 if steps == [3] else 0)
    return steps[0]


for step in torch.utils.data.DataLoader(range(5), collate_fn=collate_in_bursts) if style == "waits-for-data" else range(5):
    if (style, step) in (("loads", 0), ("loads-late", 3)):
        load()
    if (style, step) == ("rounds", 2):
        optimizer = torch.optim.Adam(model.parameters())
        update = optimizer.step
    if (style, step) == ("evaluates", 3):
        time.sleep(1.1)
    if (style, step) == ("switches", 2):
        update = other.step
    if (style, step) == ("unusual", 0):
        optimizer.param_groups[0]["step"] = "no number"
    for group in optimizer.param_groups if style == "warmup" else ():
        group["lr"] = 0.01 * step
    model(torch.ones(2)).sum().backward()
    update()
    if style == "two":
        other.step()
