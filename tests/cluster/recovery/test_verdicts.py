"""Ranks that fail or leave in every way: the whole group ends, the true culprit is named, success needs all ranks."""

import pytest

from tests.cluster.conftest import Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]

PLAIN = {"framework": "plain", "resources": {"nodes": 1, "processes_per_node": 2}, "checkpoint": {}}


def test_the_rank_that_raises_is_blamed_and_not_those_that_sleep_or_wait(server: Server) -> None:
    job = server.submit_script("toy", "1:5:raise,0:5:sleep", resources={"processes_per_node": 3}, restart={"max_user_errors": 0})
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
    job = server.submit_script("toy", "1:5:leave")
    ended = job.wait()
    assert (ended["state"], ended["reason"]) == ("FAILED", "UserError")
    (incident,) = job.items("incidents")
    assert (incident["cause"], incident["class"], incident["blamed_rank"], incident["exit_code"]) == ("exit_code", "user_error", 1, 0)
    assert "Rank 1 exited with code 0" in incident["message"]
    assert "while rank 0 was still running" in incident["message"]


CANNOT_START = {
    "no such program": (["nope"], {}, "nope", None),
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
