"""JAX ranks resume bit for bit, with their shardings and without compiling again: real processes with gloo."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from keepstep.protocol.notes import read_notes
from tests.keepstep.group import CLEAN_ENV, PROGRAMS, QUIET_ENV, Group
from tests.keepstep.local_runs import assert_verified
from tests.keepstep.restored import read_snapshot
from workers.checkpoint.catalog import stage_checkpoint
from workers.checkpoint.writer import commit_checkpoint, write_share

pytestmark = pytest.mark.exhaustive


def test_the_single_process_tests_in_jax_state_pass(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "pytest", "--noconftest", "--tb=short", str(PROGRAMS / "jax_state.py")]
    subprocess.run(command, cwd=tmp_path, env=CLEAN_ENV | QUIET_ENV, check=True)


def test_flax_and_optax_resume_exactly_also_with_other_ranks(shm: Path, tmp_path: Path) -> None:
    variables = {"KEEPSTEP_FRAMEWORK": "jax", "KEEPSTEP_CACHE_DIR": str(tmp_path / "cache"), "GLOO_SOCKET_IFNAME": "lo"}
    variables["KEEPSTEP_STAGE"] = "training"  # the command changes
    two = Group(shm, 2, KEEPSTEP_EVERY_STEPS="4", JAX_NUM_CPU_DEVICES="2", **variables)
    one = Group(shm, 1, JAX_NUM_CPU_DEVICES="3", **variables)
    with ExitStack() as stack:
        stack.callback(two.end)
        stack.callback(one.end)
        two.start("train_jax.py", "8")
        straight = two.wait([0, 0])
        assert not read_notes(shm, ())

        saved = read_snapshot(shm, 1, [0, 1], 4)
        assert ".params['half']" in saved.shared["state"].keys() - saved.own["parts"]["state"].keys()
        assert [offset for offset, _ in saved.own["parts"]["state"][".params['sharded']"]["data"]["pieces"]] == [[6, 0], [9, 0]]
        record = commit_checkpoint(str(tmp_path), "job", 1, 0, 4, 2, [write_share(shm, str(tmp_path), 4, 1, 0, 0, 1, [0, 1])], 0.0, 1.0)

        two.start("train_jax.py", "8", restore={"step": 4, "source": "memory"})
        for resumed, expected in zip(two.wait([0, 0]), straight, strict=True):
            assert [resumed[f"step={step}"] for step in range(4, 9)] == [expected[f"step={step}"] for step in range(4, 9)]
            assert "compiled=0" in resumed.keys() - expected.keys()
        assert_verified(shm, 2)

        assert stage_checkpoint(record.url, shm, "staged", [0], 1) is None
        staged = {"step": 4, "source": "storage", "staged": "staged"}
        one.start("train_jax.py", "5", "rigid", restore=staged)
        assert "2 ranks saved the state of step 4, but this job now has 1" in one.processes[0].communicate()[1]
        one.start("train_jax.py", "5", restore=staged)
        assert one.wait([0])[0]["step=4"].split()[0] == straight[0]["step=4"].split()[0]


@pytest.fixture
def two_ranks(shm: Path) -> Iterator[Group]:
    group = Group(shm, 2, KEEPSTEP_FRAMEWORK="jax")
    yield group
    group.end()


def test_a_rank_may_be_late_for_the_first_step(two_ranks: Group) -> None:
    two_ranks.start("jax_late.py")
    two_ranks.wait([0, 0])


@pytest.mark.parametrize(("args", "code"), [("1/0 shutdown", 1), ("sys.exit(3) shutdown", 3), ("sys.exit('bad')", 1)])
def test_a_rank_that_fails_does_not_wait_for_the_others(two_ranks: Group, args: str, code: int) -> None:
    two_ranks.start("jax_fails.py", *args.split())
    assert two_ranks.processes[1].wait(60) == code


def test_an_exit_that_the_script_has_caught_is_no_failure(two_ranks: Group) -> None:
    two_ranks.start("jax_fails.py", "pass")
    two_ranks.wait([0, 0])


@pytest.mark.parametrize(("way", "warns"), [("alone", True), ("local_batch", True), ("mesh", False), ("pmap", False)])
def test_ranks_that_train_separate_models_get_a_warning(two_ranks: Group, shm: Path, way: str, warns: bool) -> None:
    two_ranks.start("jax_joined.py", way)
    two_ranks.wait([0, 0])
    assert {reason for _, reason, _ in read_notes(shm, ()).values()} == ({"StateNotSaved"} if warns else set())
