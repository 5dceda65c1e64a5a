"""An error about a file that was not uploaded names the rule; any other error is left as it is."""

from __future__ import annotations

import time
import timeit
from dataclasses import replace

import pytest

from orchestrator.core.insights.missing_files import explain_missing_files
from orchestrator.core.lifecycle.transitions import decide_job
from orchestrator.core.model.entities import GroupPresence, GroupView
from orchestrator.core.model.states import JobState
from tests.orchestrator.make import NOW, ROOTS, attempt, job, report, spec
from workers.contract.messages import FailureClass, GroupPhase, GroupReport, Incident, Outcome
from workers.policy.model.group import KEPT_INCIDENTS

LEFT_OUT = {
    "train.bin": ".gitignore line 3 (*.bin)",
    "data/": ".gitignore line 1 (data/)",
    "lib/keys.py": "lib/.gitignore line 1 (keys.py)",
    "val/*.npy": ".gitignore line 2 (*.npy)",
}
JOB = job(JobState.RUNNING, spec=spec(left_out=LEFT_OUT), attempt=1)


def failed(excerpt: str) -> GroupReport:
    incident = Incident(JOB.id, 1, 0, NOW, "exception", FailureClass.USER, "rank 0 failed", "stop", excerpt=excerpt)
    return report(GroupPhase.ENDED, incidents=(incident,), outcome=Outcome.FAILED, reason="UserError", message="it failed")


@pytest.mark.parametrize(
    ("excerpt", "path", "rule"),
    [
        ("FileNotFoundError: [Errno 2] No such file or directory: 'train.bin'", "train.bin", "train.bin"),
        ("FileNotFoundError: [Errno 2] No such file or directory: './data/a b.npy'", "data/a b.npy", "data/"),
        (f"FileNotFoundError: [Errno 2] No such file or directory: '/x/jobs/{JOB.id}/work/data/a.npy'", "data/a.npy", "data/"),
        ("FileNotFoundError: Couldn't find any class folder in data.", "data", "data/"),
        ("FileNotFoundError: Couldn't find any class folder in data/", "data", "data/"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'val/7.npy'", "val/7.npy", "val/*.npy"),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'val/7.json'", None, None),
        ("cat: train.bin: No such file or directory", "train.bin", "train.bin"),
        ("NotFoundError: data/x.tfrecord; No such file or directory [Op:Read]", "data/x.tfrecord", "data/"),
        ("ModuleNotFoundError: No module named 'lib.keys'", "lib/keys.py", "lib/keys.py"),
        ("No such file or directory: 'other.bin'\nNo such file or directory: 'train.bin'\n", "train.bin", "train.bin"),
        ("No such file or directory: '/mnt/data/a.npy'", None, None),
        ("RuntimeError: cannot load data: [Errno 2] No such file or directory: '/mnt/imagenet'", None, None),
        ("ImportError: cannot import data: No module named 'yaml'", None, None),
        ("No such file or directory: 'my_train.bin'", None, None),
        ("ValueError: train.bin has 3 columns", None, None),
        ("", None, None),
    ],
)
def test_the_rule_is_named(excerpt: str, path: str | None, rule: str | None) -> None:
    result = explain_missing_files(failed(excerpt), JOB)
    if path is None or rule is None:
        assert result == failed(excerpt)
        return
    why = f"; {path} was not uploaded: {LEFT_OUT[rule]}; to upload it, "
    assert result.incidents[0].message.startswith(f"user_error: rank 0 failed{why}")
    assert result.message.startswith(f"it failed{why}")


def test_the_incident_and_the_verdict_that_are_saved_have_it() -> None:
    view = GroupView(GroupPresence.PRESENT, failed("No such file or directory: 'train.bin'"))
    step = decide_job(JOB, attempt(), view, False, NOW, ROOTS)
    assert step.attempt is not None
    for text in (step.incidents[0].message, step.attempt.message):
        assert "train.bin was not uploaded: .gitignore line 3 (*.bin)" in text


@pytest.mark.parametrize(
    ("cause", "module", "suggested"),
    [("exception", "datasets", True), ("exception", "torch.nothing", False), ("cannot_prepare", "setuptools", False)],
)
def test_a_missing_package_suggests_a_runtime(cause: str, module: str, suggested: bool) -> None:
    incident = replace(failed("").incidents[0], cause=cause, evidence=f"rank 0 raised ModuleNotFoundError: No module named '{module}'")
    assert ("`runtime.packages`" in explain_missing_files(replace(failed(""), incidents=(incident,)), JOB).message) == suggested


@pytest.mark.parametrize(("form", "part"), [("'{}a'", "a."), ("{}", "a ")], ids=["deep path", "many paths"])
def test_no_error_text_slows_down_the_reconciler(form: str, part: str) -> None:
    def measure(parts: int) -> float:
        crashed = failed(f"No module named {form.format(part * parts)}")
        return min(timeit.repeat(lambda: explain_missing_files(crashed, JOB), timer=time.thread_time, number=3))

    assert measure(4000) < 20 * measure(100)


def test_many_ignore_rules_do_not_multiply_that_time() -> None:
    crashed = failed("FileNotFoundError" + " a" * 100)
    crashed = replace(crashed, incidents=crashed.incidents * KEPT_INCIDENTS)

    def measure(rules: int) -> float:
        ignoring = replace(JOB, spec=spec(left_out={f"x{number}/": "a rule" for number in range(rules)}))
        return min(timeit.repeat(lambda: explain_missing_files(crashed, ignoring), timer=time.thread_time, number=1))

    assert measure(100) < 3 * measure(1)
