"""Ranks that fail or leave in every way: the whole group ends, the true culprit is named, success needs all ranks."""

from __future__ import annotations

import json

import pytest

from tests.cluster.conftest import Server, kill, wait_for

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

PLAIN = {"framework": "plain", "resources": {"nodes": 1, "processes_per_node": 2}, "checkpoint": {}}


def test_one_rank_raises_while_one_sleeps_and_one_waits_in_a_collective(server: Server) -> None:
    job = server.script("toy", "1:5:raise,0:5:sleep", resources={"processes_per_node": 3}, restart={"max_user_errors": 0})
    ended = job.wait()
    assert (ended["state"], ended["reason"], ended["restarts"]) == ("FAILED", "UserError", 0)
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["class"], incident["blamed_rank"], incident["action"]) == ("exception", "user_error", 1, "stop")
    assert "ValueError: the toy broke on purpose" in ended["message"]
    assert "train.py" in ended["message"]
    assert "Traceback" in incident["excerpt"]
    assert "on purpose" in incident["excerpt"]
    job.assert_nothing_left()


def test_a_rank_that_leaves_early_with_0_is_the_culprit(server: Server) -> None:
    job = server.script("toy", "1:5:leave")
    ended = job.wait()
    assert (ended["state"], ended["reason"]) == ("FAILED", "UserError")
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["class"], incident["blamed_rank"], incident["exit_code"]) == ("exit_code", "user_error", 1, 0)
    assert "Rank 1 exited with code 0" in incident["message"]
    assert "while rank 0 was still running" in incident["message"]


CANNOT_START = {
    "no such program": (["nope"], {}, "nope", None),
    "no such module": (["python", "-m", "missing.module"], {}, "missing", None),
    "no exec bit": (["./run.sh"], {"run.sh": "#!/bin/sh\n"}, "run.sh", None),
    "import error on one rank": (
        ["python", "train.py"],
        {"train.py": "import os, time\nif os.environ['RANK'] == '1':\n    import not_there\ntime.sleep(60)\n"},
        "not_there",
        1,
    ),
}


@pytest.mark.parametrize("case", CANNOT_START)
def test_what_cannot_start_fails_in_seconds_without_restarts(server: Server, case: str) -> None:
    command, files, named, rank = CANNOT_START[case]
    job = server.submit({"other.txt": ""} | files, command=command, **PLAIN)
    ended = job.wait(30)
    assert (ended["state"], ended["reason"], ended["generation"]) == ("FAILED", "UserError", 0)
    assert named in ended["message"]
    (incident,) = job.items("incidents")
    assert incident["action"] == "stop"
    assert f"rank {incident['blamed_rank']}" in ended["message"]
    assert rank is None or incident["blamed_rank"] == rank


def test_arguments_arrive_byte_for_byte_also_after_a_restart(server: Server) -> None:
    argv = ["a b", "{'k':{'n':1}}", "", "--x=$HOME", "é\n", "*", '"', "\\", "-rf", "训练🚀"]
    show = "import json, os, sys, time\nprint('argv=' + json.dumps(sys.argv[1:]), flush=True)\n"
    show += "if os.environ['KEEPSTEP_GENERATION'] == '0':\n    time.sleep(60)\n"
    programs = (["python", "show.py"], ["sh", "-c", 'exec "$0" "$@"', "python3", "show.py"])
    spec = PLAIN | {"resources": {"nodes": 1}}
    jobs = [server.submit({"show.py": show}, command=[*program, *argv], **spec) for program in programs]
    for job in jobs:
        wait_for("the first print", lambda j=job: "argv=" in j.log(0))
        kill(job.pid(0))
    for job in jobs:
        assert job.wait()["state"] == "SUCCEEDED"
        printed = [json.loads(line[5:]) for line in job.log(0).splitlines() if line.startswith("argv=")]
        assert printed == [argv, argv]
        assert job.get()["spec"]["command"][-len(argv) :] == argv


OWN_PACKAGES = """
import time
import api, keepstep, orchestrator.plan, workers.net

run = keepstep.start()
state = run.restore(state={"w": 0}).state
while run.steps < orchestrator.plan.STEPS:
    state = {"w": state["w"] + workers.net.GAIN}
    run.step(state=state)
    time.sleep(0.02)
print(api.WHOSE, state["w"], flush=True)
"""


def test_a_project_with_packages_named_like_ours_survives_a_kill(server: Server) -> None:
    """``orchestrator`` has no ``__init__.py``."""
    files = {"api.py": "WHOSE = 'mine'", "orchestrator/plan.py": "STEPS = 300", "workers/__init__.py": "", "workers/net.py": "GAIN = 2"}
    job = server.submit(
        files | {"train.py": OWN_PACKAGES}, **(PLAIN | {"resources": {"nodes": 1}, "checkpoint": {"snapshot_every_steps": 1}})
    )
    job.wait_step(50)
    kill(job.pid(0))
    assert job.wait()["state"] == "SUCCEEDED"
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["restored_from"]) == ("signal", "memory")
    assert incident["lost_steps"] <= 1
    assert "mine 600" in job.log(0)


POISONED = """
import math, os, time
import keepstep

run = keepstep.start()
state = run.restore(state={"w": 0.0}).state
bad = 0
while run.steps < 40:
    poisoned = run.steps >= 24 and os.environ["KEEPSTEP_GENERATION"] == "0"
    state = {"w": math.nan if poisoned else state["w"] + 1}
    run.step(state=state, loss=state["w"])
    bad = bad + 1 if poisoned else 0
    print(f"step={run.steps} w={state['w']}", flush=True)
    time.sleep(0.05)
    if bad == 8:
        raise FloatingPointError("the loss is not a number any more")
"""


def test_a_program_that_fails_on_nan_goes_back_to_the_state_before(server: Server) -> None:
    spec = {"framework": "plain", "resources": {"nodes": 1}, "restart": {"max_user_errors": 1}}
    job = server.submit({"train.py": POISONED}, checkpoint={"every_steps": 10}, success={"steps": 40}, **spec)
    assert job.wait()["state"] == "SUCCEEDED"
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["class"], incident["action"]) == ("non_finite", "unknown", "restart_in_place")
    assert incident["restored_from"] == "storage"
    assert incident["resumed_step"] in (10, 20)  # a busy machine leaves the second checkpoint out
    assert incident["lost_steps"] == 32 - incident["resumed_step"]
    assert "NonFinite" in job.reasons()
    assert job.messages("Notice", "going back to the checkpoint")
    assert "step=40 w=40.0" in job.log(0)
