"""Which work after ``run.step()`` a restart would skip, by the script's source."""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

import pytest

from keepstep.protocol.report import RankPhase
from keepstep.rank.loops import repeats_fully, work_after
from keepstep.rank.step_calls import note_calls
from tests.workers.make import NOW, ended, rank
from workers.contract.messages import RankReport
from workers.evidence.skipped_work import unrepeated_work

SCRIPTS = {
    "the last line of its loop": ("while run.steps < 9:\n    train()\n    run.step()\nsave()", [], True),
    "work after it": ("while run.steps < 9:\n    run.step()\n    if run.steps % 5 == 0:\n        evaluate()\nsave()", [3], True),
    "only a log line after it": ("for b in data:\n    run.step()\n    if run.steps % 5 == 0:\n        print(run.steps)", [], True),
    "work at the end of an epoch": ("for e in range(3):\n    for b in data:\n        run.step()\n    evaluate()", [4], True),
    "inside of a condition": ("for b in data:\n    if ready(b):\n        run.step()\n    upload()", [4], True),
    "work in the other branch": ("for b in data:\n    if ready(b):\n        run.step()\n    else:\n        skip()", [], True),
    "inside of try": ("for b in data:\n    try:\n        run.step()\n    finally:\n        pass\n    upload()", [6], True),
    "in a function without a loop": ("def train():\n    run.step()\n    upload()\nfor b in data:\n    train()", [3], False),
    "in a function, last": ("def train():\n    loss()\n    run.step()\nfor b in data:\n    train()\n    evaluate()", [], False),
    "after a semicolon": ("for b in data:\n    train(); run.step()", [], True),
    "not in a loop": ("train()\nrun.step()", [], False),
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_work_after_a_step(name: str) -> None:
    source, lines, in_loop = SCRIPTS[name]
    at = next(n for n, text in enumerate(source.splitlines(), 1) if "run.step()" in text)
    work, found_in_loop = work_after(source, at)
    assert ([first for first, _ in work], found_in_loop) == (lines, in_loop)


SCRIPT = textwrap.dedent("""
    def step():
        note()

    for batch in range(1):
        step()
        evaluate()
    """)


@pytest.mark.parametrize(
    ("died", "work"),
    [
        pytest.param(ended(0, -9, NOW, step_at=NOW - 9), "train.py:7", id="long after its step"),
        pytest.param(ended(0, -9, NOW, step_at=NOW - 0.4), None, id="right after a step"),
        pytest.param(ended(0, -9, NOW, step_at=NOW - 9, step_seconds=5.0), None, id="in a step that takes long"),
        pytest.param(ended(0, -9, NOW, step=None, step_at=None), None, id="before its first step"),
        pytest.param(ended(0, -9, NOW, step_at=NOW - 9, phase=RankPhase.DONE), None, id="after the end of its script"),
        pytest.param(rank(0), None, id="it lives"),
        pytest.param(ended(1, -9, NOW, step_at=NOW - 9), None, id="it has left no calls"),
    ],
)
def test_a_rank_reports_where_it_calls_step(tmp_path: Path, died: RankReport, work: str | None) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    names = {"note": lambda: note_calls(tmp_path, 0, sys._getframe(1)), "evaluate": lambda: None}
    exec(compile(SCRIPT, str(script), "exec"), names)
    assert unrepeated_work(tmp_path, died, None) == work
    if work is not None:
        assert unrepeated_work(tmp_path, died, ("upload (train.py:99)", "<module> (train.py:7)")) == work
        assert unrepeated_work(tmp_path, died, ("all_reduce (torch/distributed/x.py:7)", "<module> (train.py:6)")) is None


@pytest.mark.parametrize(
    ("source", "loop"),
    [
        pytest.param("for epoch in range(3):\n    for batch in loader:\n        run.step()", 1, id="epochs"),
        pytest.param("for epoch in range(args.epochs):\n    run.step()\n    print(run.steps)", 1, id="the step is only printed"),
        pytest.param("for epoch in tqdm(range(3)):\n    optimizer.step()\n    run.step()", 1, id="behind a progress bar"),
        pytest.param("for step in range(run.steps, 100):\n    run.step()", None, id="from the restored step"),
        pytest.param("first = found.step // 10\nfor epoch in range(first, 3):\n    run.step()", None, id="from what restore returned"),
        pytest.param("for epoch in range(3):\n    run.step()\n    if run.steps >= 100:\n        break", None, id="ended by the step"),
        pytest.param("for stage in range(2):\n    while run.steps < ends[stage]:\n        run.step()", None, id="by stages"),
        pytest.param("while run.steps < 100:\n    run.step()", None, id="while"),
        pytest.param("for batch in data:\n    run.step()", None, id="the data may know its position"),
    ],
)
def test_loops_that_a_restart_repeats_in_full(source: str, loop: int | None) -> None:
    assert repeats_fully(source, next(n for n, text in enumerate(source.splitlines(), 1) if "run.step()" in text)) == loop
