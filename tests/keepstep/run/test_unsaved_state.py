"""Warnings name forgotten objects and best scores. A restart of each script confirms the verdict."""

import re
import runpy
import textwrap
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

from keepstep.common.script_loops import find_best_scores
from keepstep.protocol.notes import read_notes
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
SCORE = "train()\nscore = (0.2, 0.9, 0.3)[min(run.steps, 2)]\n"
IMPROVES = SCORE + "if score > {0}:\n    {0} = score"
STOPPER = """
class Stopper:
    def __init__(self):
        self.best_score = None
    def __call__(self, score):
        if self.best_score is None or score > self.best_score + 0.01:
            self.best_score = score
stopper = Stopper()
result = lambda: stopper.best_score
"""
STOPPERS_STATE = """
Stopper.state_dict, Stopper.load_state_dict = lambda self: dict(vars(self)), lambda self, state: vars(self).update(state)
parts["stopper"] = stopper
"""
BEST_SCORE_HELPER = """
best, result = 0.0, lambda: best
def evaluate(score):
    global best
    is_best = score > best
    best = max(score, best)
"""
BOOKKEEPING_SETUP = """
from tqdm import tqdm
class AverageMeter:
    total = count = 0
    def update(self, value):
        self.total += value
        self.count += 1
meter, bar, log, cache, history = AverageMeter(), tqdm(total=9), logging.getLogger("train"), {}, []
static, longest = torch.zeros(4, 3), 0
parts['data'] = Batches(rows, 4)
running, batches, correct, waited, last, total = 0.0, 0, 0, 0.0, time.time(), torch.zeros(())
def accuracy():
    correct = 0
    correct += 1
    return correct
validation, held_out = DataLoader(rows, 20), Batches(rows, 20, shuffle=False)
"""
BOOKKEEPING_STEP = """
seeded = torch.Generator().manual_seed(run.steps)
x = torch.randn(4, 3, generator=seeded)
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
longest = max(longest, run.steps)
now = time.time()
if now > last + 0:
    last = now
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
# name: (what the warnings name, the pieces of the script)
CASES: dict[str, tuple[list[str], dict[str, str]]] = {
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
        ["teacher"],
        {
            "setup": "teacher = copy.deepcopy(net).eval()",
            "body": "train(scale=teacher(rows).mean().item())\n"
            "for old, new in zip(teacher.parameters(), net.parameters()):\n    old.data.lerp_(new.data, 0.1)",
        },
    ),
    "model beside its optimizer": (["net"], {"setup": "del parts['net']"}),
    "optimizer beside its scheduler": (["adam"], {"setup": STEP_LR + "del parts['adam']; parts['decay'] = decay"}),
    "a frozen model": ([], {"setup": "teacher = copy.deepcopy(net)", "body": "train(); teacher.train(run.steps % 2 == 0)"}),
    "a wrapper and a layer of a part": ([], {"setup": "wrapper, head = nn.Sequential(net), net[2]", "body": "train(model=wrapper)"}),
    "attribute of the script's object": (
        ["own.decay"],
        {"setup": "class Own: pass\nown = Own(); own." + STEP_LR, "body": "train(); own.decay.step()"},
    ),
    "item of a list": (["decays[0]"], {"setup": STEP_LR + "decays = [decay]; del decay", "body": "train(); decays[0].step()"}),
    "Python's generator": (["draw"], {"setup": "draw = random.Random(1)", "body": "train(scale=draw.random())"}),
    "torch's generator": (["draw"], {"setup": "draw = torch.Generator()", "body": "train(torch.randn(4, 3, generator=draw))"}),
    "generator": (["draw"], {"setup": "draw = np.random.default_rng(1)", "body": "train(scale=draw.random())"}),
    "saved generators": (
        [],
        {"setup": "parts['draw'] = draw = random.Random(1); main = torch.default_generator", "body": "train(scale=draw.random())"},
    ),
    "best score": (["record"], {"setup": "record = 0.0; result = lambda: record", "body": IMPROVES.format("record")}),
    "best score in a tensor": (
        ["best"],
        {"setup": "best = 0.0; result = lambda: best", "body": SCORE + "score = torch.tensor(score)\nif score > best:\n    best = score"},
    ),
    "best score in a helper": (["best"], {"setup": BEST_SCORE_HELPER, "body": SCORE + "evaluate(score)"}),
    "best score in an object": (["stopper.best_score"], {"setup": STOPPER, "body": SCORE + "stopper(score)"}),
    "best score beside a plateau schedule": (
        ["best"],
        {
            "setup": BEST_SCORE_HELPER + "parts['plateau'] = plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(adam, 'max')",
            "body": SCORE + "evaluate(score); plateau.step(score)",
        },
    ),
    "best score that is restored but not passed": (
        ["best"],
        {"setup": BEST_SCORE_HELPER + "parts['best'] = best", "after": "best = found.best", "body": SCORE + "evaluate(score)"},
    ),
    "best score that is passed": (
        [],
        {
            "setup": BEST_SCORE_HELPER + "parts['best'] = best",
            "after": "best = found.best",
            "body": SCORE + "evaluate(score)",
            "passed": "best=best",
        },
    ),
    "best score in a part": ([], {"setup": STOPPER + STOPPERS_STATE, "body": SCORE + "stopper(score)"}),
    "best score in a saved dict": (
        [],
        {"setup": "parts['state'] = state = {'best': 0.0}; result = lambda: state", "body": IMPROVES.format("state['best']")},
    ),
    "a maximum from before the training": (
        [],
        {"setup": "widest = 0\nfor row in rows:\n    if len(row) > widest:\n        widest = len(row)"},
    ),
    "a plain loop before this stage": (
        [],
        {"setup": "probe = nn.Linear(3, 1); early = torch.optim.Adam(probe.parameters()); probe(rows).sum().backward(); early.step()"},
    ),
    "forgotten Batches": (["data"], {"setup": "data = Batches(rows, 4); stream = data.forever()", "body": "train(next(stream))"}),
    "saved Batches": (
        [],
        {"setup": "parts['data'] = data = Batches(40, 4); loader = data.loader(rows)", "loop": "for x in loader", "body": "train(x)"},
    ),
    "counter that sets a rate": (
        ["count"],
        {"setup": "count = 0", "body": "count += 1\nadam.param_groups[0]['lr'] = 0.1 / count\ntrain()"},
    ),
    "counter in a helper's argument": (["count"], {"setup": "count = 0", "body": "count += 1; train(scale=1 / count)"}),
    "counter that starts at the step": ([], {"after": "count = run.steps", "body": "count += 1; train(scale=1 / count)"}),
    "counter that starts at the restored step": ([], {"after": "count = found.step", "body": "count += 1; train(scale=1 / count)"}),
    "counter from the call of restore": (
        [],
        {"restore": "count = run.restore(**parts).step", "body": "count += 1; train(scale=1 / count)"},
    ),
    "counter in a saved dict": ([], {"setup": "parts['state'] = state = {'n': 0}", "body": "state['n'] += 1; train(scale=state['n'])"}),
    "counter in another dict": (["other['n']"], {"setup": "other = {'n': 0}", "body": "other['n'] += 1; train(scale=other['n'])"}),
    "index of a batch": (
        ["index"],
        {"setup": "parts['data'] = data = Batches(rows, 4)", "loop": "for index, x in enumerate(data)", "body": "train(x, index)"},
    ),
    "list of losses": (["losses"], {"setup": "losses = [1]", "body": "losses.append(train(scale=1 / sum(losses)))"}),
    "list that each step clears": ([], {"setup": "xs = []", "body": "xs.append(rows); train(torch.cat(xs)); xs.clear()"}),
    "dict that each step fills again": ([], {"setup": "inputs = {}", "body": "inputs.update(x=rows); train(inputs['x'])"}),
    "pure function named update": (
        [],
        {"setup": "rule = types.SimpleNamespace(update=abs)", "body": "scale = rule.update(-2)\ntrain(scale=scale)"},
    ),
    "hidden state": (["hidden"], {"setup": "hidden = rows", "body": "hidden = hidden.sin(); train(hidden)"}),
    "hidden state that is saved as a copy": (
        [],
        {"setup": "parts['h'] = rows", "after": "h = found.h", "body": "h = h.sin(); train(h)", "passed": "h=h.clone()"},
    ),
    "bookkeeping": ([], {"setup": BOOKKEEPING_SETUP, "body": BOOKKEEPING_STEP}),
}
FAST_CASES = ("optimizer", "second model", "best score", "best score that is passed", "counter that sets a rate", "bookkeeping")
NAMED = re.compile(r"^The best score (\S+) |^(\S+) (?:\(\w+\) changes|carries)")


def execute(shm: Path, script: Path, last: int, restored: int | None = None) -> str:
    outcome: str = runpy.run_path(str(script), {"run": torch_run(shm, restored), "LAST": last}, "__main__")["outcome"]
    return outcome


def write_script(folder: Path, **pieces: str) -> Path:
    pieces = {"setup": "", "after": "", "loop": "while True", "body": "train()", "passed": ""} | pieces
    pieces.setdefault("restore", "found = run.restore(**parts)")
    (folder / "train.py").write_text(TEMPLATE.format(**pieces | {"body": textwrap.indent(pieces["body"], "    ")}))
    return folder / "train.py"


def names_in_warnings(shm: Path) -> list[str]:
    return sorted("".join(NAMED.findall(text)[0]) for _, _, text in read_notes(shm, ()).values())


@pytest.mark.parametrize("case", [case if case in FAST_CASES else pytest.param(case, marks=pytest.mark.exhaustive) for case in CASES])
def test_a_warning_comes_exactly_if_a_restart_differs(shm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str], case: str) -> None:
    expected, pieces = CASES[case]
    script = write_script(tmp_path, **pieces)
    execute(shm, script, 3)
    assert names_in_warnings(shm) == expected
    assert (execute(shm, script, 5, restored=3) == execute(shm, script, 5)) == (not expected)
    assert names_in_warnings(shm) == expected
    assert "Stopped looking" not in capsys.readouterr().err


EPOCHS = """
import torch
from keepstep.data import Batches

net, data = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Dropout()), Batches(torch.ones(8, 1), 2)
adam = torch.optim.Adam(net.parameters())
plateau, state, noise, outcome = torch.optim.lr_scheduler.ReduceLROnPlateau(adam), {{"total": 0.0}}, 1.0, ""
history = []
run.restore(net=net, adam=adam, plateau=plateau, data=data, state=state)

def validate():
    total = 0.0
    for _ in range(2):
        total += 1
    return total

def train_epoch():
    {top}
    total, seen = 0.0, 0
    for batch in data:
        (loss := net(batch * noise).sum()).backward()
        adam.step()
        total += loss.item()
        seen += len(batch)
        state["total"] += loss.item()
        {inside}
        run.step(total=total)
    return total, seen

{loop}:
    total, seen = train_epoch()
    print(total / seen)
    {after}
"""
OWN_COUNT, RUN_EPOCHS = "while data.epoch < 2", "for epoch in run.epochs(2)"
SAVED_SUM = {"top": "state['total'] = 0.0", "after": "plateau.step(state['total'])"}
EPOCH_CASES: dict[str, tuple[str, dict[str, str]]] = {
    "a sum that is printed": ("", {"after": "plateau.step(validate())"}),
    "a sum for a scheduler": ("total carries", {"after": "plateau.step(total)"}),
    "a sum for a scheduler, with run.epochs": ("total carries", {"after": "plateau.step(total)", "loop": RUN_EPOCHS}),
    "the newest score of a history": ("", {"after": "history.append(validate()); plateau.step(history[-1])"}),
    "the newest sum of a history": ("total carries", {"after": "history.append(total); plateau.step(history[-1])"}),
    "a name that validation uses again": ("", {"after": "total = validate(); plateau.step(total)"}),
    "an index that validation uses again": ("", {"inside": "for seen in range(2):\n            if seen > 0: break"}),
    "a printed mean under the name of the loss": ("", {"inside": "loss = total / seen"}),
    "a function that also validates": ("", {"after": "if False: plateau.step(train_epoch()[0])"}),
    "a saved sum that the top resets": ("state['total'] carries", SAVED_SUM),
    "a saved sum, with run.epochs": ("", SAVED_SUM | {"loop": RUN_EPOCHS}),
    "a value that decays after each epoch": ("noise carries", {"after": "noise *= 0.9"}),
    "a model that stays in evaluation mode": ("The model", {"top": "net.train()", "inside": "if run.steps == 1: net.eval()"}),
    "that model, with run.epochs": ("", {"top": "net.train()", "inside": "if run.steps == 1: net.eval()", "loop": RUN_EPOCHS}),
    "a validation after the epoch": ("", {"top": "net.train()", "after": "net.eval()"}),
}


@pytest.mark.parametrize("case", EPOCH_CASES)
def test_a_warning_names_what_carries_through_an_epoch(shm: Path, tmp_path: Path, case: str) -> None:
    beginning, pieces = EPOCH_CASES[case]
    (tmp_path / "train.py").write_text(EPOCHS.format(**{"top": "", "inside": "", "after": "", "loop": OWN_COUNT} | pieces))
    execute(shm, tmp_path / "train.py", last=0)
    warnings = [" ".join(text.split()[:2]) for _, _, text in read_notes(shm, ()).values()]
    assert warnings == ([beginning] if beginning else [])


def test_a_script_with_run_epochs_gets_no_advice_to_use_it(shm: Path, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(EPOCHS.format(top="", inside="", after="plateau.step(total)", loop=RUN_EPOCHS))
    execute(shm, tmp_path / "train.py", last=0)
    ((_, _, text),) = read_notes(shm, ()).values()
    assert "run.epochs" not in text


def test_a_warning_gives_the_remedy_by_the_second_step(shm: Path, tmp_path: Path) -> None:
    execute(shm, write_script(tmp_path, **CASES["best score"][1]), 2)
    ((_, _, text),) = read_notes(shm, ()).values()
    assert "`record = run.restore(best=record, ...).best`" in text


def test_the_cost_does_not_grow_with_the_data_or_the_steps(shm: Path, tmp_path: Path) -> None:
    script = """
visits = []
class Counted(list):
    def __getitem__(self, index):
        visits.append(run.steps)
corpus = Counted(range(50_000))
result = lambda: (len(visits) < 1000, sorted(set(visits)))
"""
    path = write_script(tmp_path, setup=script, body="pass")
    assert execute(shm, path, 20).endswith("(True, [1, 2, 4, 8, 16])]")
    assert execute(shm, path, 22, restored=20).endswith("(True, [22])]")  # not in the first step


def test_an_object_that_cannot_be_read_does_not_end_training(shm: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    execute(shm, write_script(tmp_path, setup="net2 = nn.Linear(1, 1); net2.parameters = None"), 4)
    assert capsys.readouterr().err.count("Stopped looking") == 1


def test_a_check_keeps_no_tensor_alive(shm: Path) -> None:
    run = torch_run(shm)
    run.restore()
    logits: Any = torch.ones(3)
    reference = weakref.ref(logits)
    run.step()
    del logits
    assert reference() is None


@pytest.mark.parametrize(
    ("body", "names"),
    [
        ("if losses['val'] < lowest or always: lowest = losses['val']", {"lowest"}),
        ("if loss < self.low: self.low, waited = loss.item(), 0", {"low"}),
        ("if loss < best - 1e-4: best = float(loss)", {"best"}),
        ("if now > last + 60: last = now", set()),
        ("peak = max(peak, memory)", set()),
        ("best = 0\n    for score in scores:\n        if score > best: best = score", set()),
        ("best = 0\n    run.restore()\n    for score in scores:\n        if score > best: best = score", {"best"}),
    ],
)
def test_which_names_keep_a_best_score(tmp_path: Path, body: str, names: set[str]) -> None:
    (tmp_path / "train.py").write_text(f"while True:\n    {body}")
    assert find_best_scores(str(tmp_path / "train.py")) == names
