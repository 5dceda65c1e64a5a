"""Warnings name the state that training changes but no snapshot holds. A restart of each script confirms the verdict."""

from __future__ import annotations

import re
import runpy
import textwrap
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.diagnostics import object_walk
from keepstep.diagnostics.script_analysis import ScriptAnalysis
from keepstep.protocol.notes import read_notes
from tests.keepstep.disguises import disguise
from tests.keepstep.frameworks.torch_runs import torch_run

TEMPLATE = """
import copy, itertools, logging, random, time, types
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader
from keepstep.data import Batches

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
adam = torch.optim.Adam(net.parameters(), 0.01)
rows, parts, result = torch.randn(40, 3), dict(net=net, adam=adam), lambda: 0

def train(x=None, scale=1.0, model=net):
    model.zero_grad()
    loss = model(torch.randn(4, 3) if x is None else x).square().mean() * scale
    loss.backward()
    adam.step()
    return loss.detach()

{setup}
{restore}
{after}
{loop}:
{body}
    run.step({passed})
    if run.steps == LAST:
        break
outcome = repr([[p.tolist() for p in net.parameters()], result()])
"""
MASTERS = """
net.bfloat16()
masters = [p.detach().float().requires_grad_() for p in net.parameters()]
parts["adam"] = adam = torch.optim.Adam(masters, 0.01)
"""
MASTER_STEP = """
grads = torch.autograd.grad(net(torch.randn(4, 3).bfloat16()).square().mean(), list(net.parameters()))
for master, grad in zip(masters, grads):
    master.grad = grad.float()
adam.step()
for p, master in zip(net.parameters(), masters):
    p.data.copy_(master)
"""
COPIES = """
class Masters:
    def state_dict(self):
        return {"copies": [master.detach().numpy().copy() for master in masters]}
    def load_state_dict(self, state):
        for mine, saved in zip(masters, state["copies"]):
            mine.data.copy_(torch.from_numpy(saved))
parts["own"] = Masters()
"""
WARMS = """
class Warm(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = 0
        self.register_buffer("center", torch.zeros(1), persistent=False)
        self.register_buffer("work", torch.zeros(4, 1), persistent=False)
    def forward(self, x):
        self.last = x.detach()
        self.work.copy_(self.last)
        %s
net.append(Warm())
"""
AVERAGES = """
class Average:
    def __init__(self):
        self.shadow = {name: p.detach().clone() for name, p in net.named_parameters()}
    def update(self):
        for name, p in net.named_parameters():
            self.shadow[name] = 0.9 * self.shadow[name] + 0.1 * p.detach()
ema = Average()
result = lambda: ema.shadow["0.bias"].tolist()
"""
FLAT = """
Average.state_dict = lambda self: {"flat": torch.cat([one.flatten() for one in self.shadow.values()])}
def load_state_dict(self, state):
    for one, saved in zip(self.shadow.values(), state["flat"].split([one.numel() for one in self.shadow.values()])):
        one.copy_(saved.view_as(one))
Average.load_state_dict, parts["ema"] = load_state_dict, ema
"""
BOOKKEEPING = """
from tqdm import tqdm
class AverageMeter:
    total = count = 0
    def update(self, value):
        self.total += value
        self.count += 1
meter, bar, log, cache, history = AverageMeter(), tqdm(total=9), logging.getLogger("train"), {}, []
static, noise, seeded = torch.zeros(4, 3), torch.zeros(4, 3), torch.Generator()
running, batches, correct, waited, last, total = 0.0, 0, 0, 0.0, time.time(), torch.zeros(())
def accuracy():
    correct = 0
    correct += 1
    return correct
validation, held_out = DataLoader(rows, 20), Batches(rows, 20, shuffle=False)
"""
KEEPS_BOOKS = """
seeded.manual_seed(run.steps)
noise.normal_(generator=seeded)
x = torch.randn(4, 3)
x = x + noise
static.copy_(x)
rate = 0.01 / (1 + run.steps)
adam.param_groups[0]["lr"] = rate
loss = train(static)
grads = [p.grad.clone() for p in net.parameters()]
running += loss.item()
total += loss
batches += 1
correct += 2
waited += time.time() - last
if time.time() - last > 0:
    last = time.time()
    bar.refresh()
meter.update(loss.item()), bar.update(), history.append(loss)
cache[run.steps] = x
seen = sum(len(batch) for batch in validation) + sum(len(batch) for batch in held_out)
if accuracy() > 1:
    torch.save(net, "best.pt")
summed = torch.tensor([running, correct])
log.info("%s", (running / batches, correct, waited, total, meter.total / meter.count))
"""
STEP_LR = "decay = torch.optim.lr_scheduler.StepLR(adam, 2, 0.5)\n"
LOADER = "loader = DataLoader(rows, 4)\n"
# name: (what the warnings name, the pieces of the script)
CASES: dict[str, tuple[list[str], dict[str, str]]] = {
    "master weights": (["masters[0]"], {"setup": MASTERS, "body": MASTER_STEP}),
    "an adapter that copies them": ([], {"setup": MASTERS + COPIES, "body": MASTER_STEP}),
    "optimizer": (["adam"], {"setup": "del parts['adam']"}),
    "optimizer without state": ([], {"setup": "del parts['adam']; adam = torch.optim.SGD(net.parameters(), 0.1)"}),
    "an optimizer for each step": (
        [],
        {"body": "x = torch.ones(4, 3, requires_grad=True)\ninner = torch.optim.Adam([x])\ntrain(x)\ninner.step()"},
    ),
    "scheduler": (["decay"], {"setup": STEP_LR, "body": "train(); decay.step()"}),
    "the second of two schedulers": (
        ["decay"],
        {"setup": STEP_LR + "parts['first'] = first = copy.copy(decay)", "body": "train(); first.step(); decay.step()"},
    ),
    "scaler": (
        ["scaler"],
        {
            "setup": "scaler = torch.amp.GradScaler('cpu', growth_interval=4); result = scaler.get_scale",
            "body": "scaler.scale(net(rows).mean()).backward(); scaler.step(adam); scaler.update(); adam.zero_grad()",
        },
    ),
    "second model": (
        ["teacher[0].weight"],
        {
            "setup": "teacher = copy.deepcopy(net).eval()",
            "body": "train(scale=teacher(rows).mean().item())\n"
            "for old, new in zip(teacher.parameters(), net.parameters()):\n    old.data.lerp_(new.data, 0.1)",
        },
    ),
    "a copy that each step makes": (
        [],
        {"setup": "twin = copy.deepcopy(net)", "body": "train()\ntwin.load_state_dict(net.state_dict())"},
    ),
    "average in an object": (["ema.shadow['0.weight']"], {"setup": AVERAGES, "body": "train(); ema.update()"}),
    "an adapter that reshapes it": ([], {"setup": AVERAGES + FLAT, "body": "train(); ema.update()"}),
    "average through a helper": (
        ["slow[0]"],
        {
            "setup": "slow = [p.detach().clone() for p in net.parameters()]; result = slow[0].tolist\n"
            "def blend(old, new):\n    old.lerp_(new, 0.1)",
            "body": "train(); list(map(blend, slow, (p.detach() for p in net.parameters())))",
        },
    ),
    "generator": (["draw"], {"setup": "draw = np.random.default_rng(1)", "body": "train(scale=draw.random())"}),
    "saved generators": (
        [],
        {"setup": "parts['draw'] = draw = random.Random(1); main = torch.default_generator", "body": "train(scale=draw.random())"},
    ),
    "counter on a module": (["net[3].calls"], {"setup": WARMS % "self.calls += 1; return x * self.calls"}),
    "best score": (
        ["best"],
        {
            "setup": "best = 0.0; result = lambda: best",
            "body": "score = (0.2, 0.9, 0.3)[min(run.steps, 2)]\nif score > best:\n    best = score",
        },
    ),
    "a plain loop before this stage": (
        [],
        {"setup": "probe = nn.Linear(3, 1); early = torch.optim.Adam(probe.parameters()); probe(rows).sum().backward(); early.step()"},
    ),
    "scratch on a module": ([], {"setup": WARMS % "return x"}),
    "counter": (["global_step"], {"setup": "global_step = 0; result = lambda: global_step", "body": "train(); global_step += 1"}),
    "counter from run.steps": ([], {"after": "done = run.steps", "body": "done += 1; train(scale=done)"}),
    "decaying number": (
        ["config.heat"],
        {"setup": "config = types.SimpleNamespace(heat=1.0)", "body": "config.heat *= 0.5; train(scale=config.heat)"},
    ),
    "tree that is not passed": (
        ["carry"],
        {"setup": "parts['carry'] = rows[:4]", "after": "carry = found.carry", "body": "carry = carry.roll(1) + 1; train(carry)"},
    ),
    "tree that is passed": (
        [],
        {"setup": "parts |= dict(carry=rows[:4], n=0)", "after": "carry, n = found.carry, found.n", "passed": "carry=carry, n=n"}
        | {"body": "n += 1; carry = carry.roll(1) + n; train(carry)"},
    ),
    "tree that changes in place": (
        [],
        {"setup": "state = {'n': 0}", "restore": "run.restore(state=state, **parts)", "body": "state['n'] += 1; train(scale=state['n'])"},
    ),
    "plain loader": (["loader"], {"setup": LOADER, "loop": "for i, x in enumerate(loader)", "body": "train(x)"}),
    "its iterator": (["stream"], {"setup": LOADER + "stream = itertools.cycle(loader)", "body": "train(next(stream))"}),
    "behind a progress bar": (
        ["bar"],
        {"setup": LOADER + "import tqdm; bar = tqdm.tqdm(loader)", "loop": "for x in bar", "body": "train(x)"},
    ),
    "a loop that finds its place": (
        [],
        {"setup": LOADER, "loop": "for x in itertools.islice(loader, run.steps, None)", "body": "train(x)"},
    ),
    "forgotten Batches": (["data"], {"setup": "data = Batches(rows, 4); stream = data.forever()", "body": "train(next(stream))"}),
    "saved Batches": (
        [],
        {"setup": "parts['data'] = data = Batches(40, 4); loader = data.loader(rows)", "loop": "for x in loader", "body": "train(x)"},
    ),
    "bookkeeping": ([], {"setup": BOOKKEEPING, "body": KEEPS_BOOKS}),
}
FAST = ("master weights", "an adapter that copies them", "second model", "counter on a module", "plain loader", "bookkeeping")
NAMED = re.compile(r"It is (\S+)\. |comes from (\S+) |^(\S+) (?:\(and .*\) )?changes")


def execute(shm: Path, script: Path, last: int, restored: int | None = None) -> str:
    outcome: str = runpy.run_path(str(script), {"run": torch_run(shm, restored), "LAST": last}, "__main__")["outcome"]
    return outcome


def written(folder: Path, **pieces: str) -> Path:
    pieces = {"setup": "", "after": "", "loop": "while True", "body": "train()", "passed": ""} | pieces
    pieces.setdefault("restore", "found = run.restore(**parts)")
    (folder / "train.py").write_text(TEMPLATE.format(**pieces | {"body": textwrap.indent(pieces["body"], "    ")}))
    return folder / "train.py"


def named(shm: Path) -> list[str]:
    return sorted("".join(NAMED.findall(text)[0]) for _, _, text in read_notes(shm, ()).values())


@pytest.mark.parametrize("case", [case if case in FAST else pytest.param(case, marks=pytest.mark.exhaustive) for case in CASES])
def test_a_warning_comes_exactly_if_a_restart_differs(shm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], case: str) -> None:
    expected, pieces = CASES[case]
    script = written(tmp_path, **pieces)
    execute(shm, script, 3)
    assert named(shm) == expected
    assert (execute(shm, script, 5, restored=3) == execute(shm, script, 5)) == (not expected)
    assert named(shm) == expected
    assert "Could not check" not in capsys.readouterr().err


@pytest.mark.parametrize("case", [pytest.param(case, marks=pytest.mark.slow if case in FAST else pytest.mark.exhaustive) for case in CASES])
def test_names_and_installation_change_no_warning(shm: Path, tmp_path: Path, case: str) -> None:
    expected, pieces = CASES[case]
    script = written(tmp_path, **pieces)
    script.write_text(script.read_text().replace("run.", "job.").replace("torch.manual_seed(0)", "job = run; torch.manual_seed(0)"))
    runpy.run_path(str(disguise(script, tmp_path)), {"run": torch_run(shm), "LAST": 3}, "__main__")
    assert len(named(shm)) == len(expected)


def test_a_warning_gives_the_remedy_by_the_second_step(shm: Path, tmp_path: Path) -> None:
    execute(shm, written(tmp_path, **CASES["counter"][1]), 2)
    ((_, _, text),) = read_notes(shm, ()).values()
    assert "`global_step = run.restore(global_step=global_step, ...).global_step`" in text


def test_the_cost_does_not_grow_with_the_data_or_the_steps(shm: Path, tmp_path: Path) -> None:
    script = """
visits = []
class Counted(list):
    def __iter__(self):
        visits.append(run.steps)
        return super().__iter__()
corpus = [Counted([1, 2])] + [Counted() for _ in range(50_000)]
result = lambda: (len(visits), sorted(set(visits)))
"""
    path = written(tmp_path, setup=script, body="pass")
    assert execute(shm, path, 20).endswith(f"({5 * object_walk.ITEMS_OF_LONG_CONTAINER}, [1, 2, 4, 8, 16])]")
    assert execute(shm, path, 22, restored=20).endswith(f"({object_walk.ITEMS_OF_LONG_CONTAINER}, [22])]")  # not in the first step


def test_a_look_keeps_no_tensor_alive(shm: Path) -> None:
    run = torch_run(shm)
    run.restore()
    logits: Any = torch.ones(3)
    reference = weakref.ref(logits)
    run.step()
    del logits
    assert reference() is None


@pytest.mark.parametrize(
    ("body", "carried"),
    [
        ("key, sub = split(key)", {"key"}),
        ("new = update(state); state = new", {"state"}),
        ("x = next(it); x = x.to(device); loss = 0; loss += f(x)", set()),
        ("x = augment(x); train(x); x = next(it)", set()),
        ("if x is not None: y, x = x, next(it)", set()),
        ("state = train(state, *next(it))", {"state"}),
        ("if score > best: best = score", {"best"}),
        ("if score > best: best, waited = score, 0\n    else: waited += 1", {"best", "waited"}),
        ("if now: score = evaluate()", set()),
        ("for e, p in zip(ema, params): e.mul_(0.9).add_(p)", {"ema"}),
        ("for g, p in zip(flat, params): g.zero_(); g.add_(p)", set()),
    ],
)
def test_what_a_loop_carries(body: str, carried: set[str]) -> None:
    script = ScriptAnalysis()
    script.add(f"while True:\n    {body}\n    run.step()", [3 + body.count("\n")], {})
    assert script.carried == carried
