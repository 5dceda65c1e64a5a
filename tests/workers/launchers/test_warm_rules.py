"""When a job may use a warm launcher, and which ones a node keeps."""

from __future__ import annotations

import pytest

from keepstep.launcher.warm.rules import (
    JOB_MARKS,
    WarmLauncherState,
    choose_framework_to_warm,
    choose_launchers_to_end,
    find_argument_variables,
    find_refusal_reason,
)
from tests.workers.make import spec
from workers.launchers.rank_environment import launcher_environment, node_environment
from workers.system.processes import AGENT_MARK, MARK

EARLY = "MKL_NUM_THREADS OMP_PROC_BIND KMP_AFFINITY LD_PRELOAD PYTHONPATH TF_USE_LEGACY_KERAS XLA_FLAGS JAX_ENABLE_X64 CUDA_HOME TORCH_LOGS"


@pytest.mark.parametrize(
    ("node", "env", "reason"),
    [
        ({}, {}, None),
        ({}, {"OMP_NUM_THREADS": "1", "TMPDIR": "/large", "NCCL_DEBUG": "INFO", "WANDB_MODE": "offline"}, None),
        ({"LD_LIBRARY_PATH": "/lib", "PYTHONPATH": "/a:/b"}, {"LD_LIBRARY_PATH": "/lib"}, None),
        *(({}, {name: "hidden"}, f"{name} must be set before the import") for name in EARLY.split()),
        ({}, {"SEEN": "hidden"}, "SEEN must be set"),
        *(({}, {"OMP_NUM_THREADS": value}, "not a single number") for value in ("4,2", "0", "", "9" * 5000)),
        ({"PYTHONPATH": "/a:"}, {}, "relative or empty entry"),
    ],
)
def test_who_may_start_warm(node: dict[str, str], env: dict[str, str], reason: str | None) -> None:
    job = launcher_environment(node | {"CUDA_VISIBLE_DEVICES": "2,3"}, spec(env=env, cpus_per_node=16), "job-x.1.0", "eth0", "/tmp/x")
    found = find_refusal_reason(job, node_environment(node), {"SEEN", "TMPDIR"})
    assert found is None if reason is None else reason in str(found)
    assert "hidden" not in str(found)


@pytest.mark.parametrize(
    ("ready", "has_jobs", "cpu", "memory", "started"),
    [
        ({}, False, 5, 20, "pytorch"),
        ({"pytorch": False}, False, 5, 20, None),
        ({"pytorch": True}, False, 5, 20, "jax"),
        ({"pytorch": True, "jax": True}, False, 5, 20, None),
        ({}, True, 5, 20, None),
        ({}, False, 50, 20, None),
        ({}, False, 5, 75, None),
    ],
)
def test_which_launchers_are_started(ready: dict[str, bool], has_jobs: bool, cpu: int, memory: int, started: str | None) -> None:
    assert choose_framework_to_warm(["pytorch", "jax"], ready, has_jobs, cpu, memory) == started


@pytest.mark.parametrize(
    ("wanted", "importing_s", "memory", "ended"),
    [(["jax"], 600, 89, []), (["jax"], 601, 10, ["jax"]), (["jax"], 0, 90, ["jax"]), ([], 0, 10, ["jax"])],
)
def test_which_launchers_are_ended(wanted: list[str], importing_s: int, memory: int, ended: list[str]) -> None:
    assert [one.framework for one in choose_launchers_to_end([WarmLauncherState("jax", 0, 1, importing_s)], wanted, 2**34, memory)] == ended


@pytest.mark.parametrize(("machine_gib", "ended"), [(8, [2, 1]), (50, [1]), (1000, [])])
def test_the_launchers_that_were_used_last_fill_the_budget(machine_gib: int, ended: list[int]) -> None:
    running = [WarmLauncherState("jax", used_at, 2**30, importing_s=used_at == 0) for used_at in range(6)]
    assert [one.used_at for one in choose_launchers_to_end(running, ["jax"], machine_gib * 2**30, 50)] == ended


def test_a_user_with_many_imports_cannot_push_out_another() -> None:
    victim, flood = WarmLauncherState("jax", 0, 2**29, uid=1), [WarmLauncherState("jax", 9, 2**25, 1, uid=2)] * 500
    assert set(choose_launchers_to_end([victim, *flood], ["jax"], 2**33, 50)) == set(flood)


def test_only_a_variable_that_changes_with_an_argument_is_for_the_script() -> None:
    job, first = {"LR": "0.2", "BATCH": "8", "MODE": "1"}, {"LR": "0.1", "BATCH": "4", "MODE": "0"}
    assert find_argument_variables(job, first, ["--lr=0.2", "8", "0", "1"], ["--lr=0.1", "4", "0", "1"]) == {"LR", "BATCH"}


def test_a_warm_launcher_drops_the_marks_that_agents_set() -> None:
    assert JOB_MARKS == (MARK, AGENT_MARK)
