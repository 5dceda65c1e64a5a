"""The environment of launchers and ranks, as the processes and the ``workers`` package of user code read it."""

import json
import os
import socket
import sys
from typing import Any

import psutil
import pytest

from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.report import Source
from keepstep.system.accelerators.vendors import listed_gpus
from tests.workers.make import GENERATION, NO_RESTORE, order, spec
from workers.agent.ranks.rank_environment import in_place_environment, launcher_environment, rank_environment
from workers.contract.agent_messages import LaunchOrder, RestoreOrder
from workers.contract.group_spec import InPlace
from workers.contract.messages import Origin
from workers.system.network import find_interface
from workers.system.processes import CLUSTER_MARK

TORCHRUN = {
    "RANK": "3",
    "WORLD_SIZE": "4",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "2",
    "NODE_RANK": "1",
    "ROLE_RANK": "3",
    "ROLE_WORLD_SIZE": "4",
    "GROUP_RANK": "1",
    "GROUP_WORLD_SIZE": "2",
    "MASTER_ADDR": "10.0.0.1",
    "MASTER_PORT": "4000",
    "TORCHELASTIC_RESTART_COUNT": str(GENERATION),
    "TORCHELASTIC_MAX_RESTARTS": "20",
    "TORCHELASTIC_RUN_ID": "job-x",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
}


def rank_env(
    index: int = 1, local_rank: int = 1, agent_store: bool = True, restore: RestoreOrder = NO_RESTORE, **changes: Any
) -> dict[str, str]:
    given = spec(**{"processes_per_node": 2, **changes})
    return rank_environment(given, index, local_rank, order(restore, agent_store=agent_store), "/shm/x", "/saved", None)


def launcher_env(base: dict[str, str] | None = None, interface: str | None = None, **changes: Any) -> dict[str, str]:
    return launcher_environment(base or {}, spec(**changes), "job-x.1.1", interface, "/tmp/x")


@pytest.mark.parametrize(
    ("origin_job", "parent_url", "step", "expected"),
    [
        pytest.param("", None, 30, [], id="start_from.path"),
        pytest.param("", "/jobs/job-a", 30, [], id="a retry of start_from.path"),
        pytest.param("", None, 31, None, id="a later step of the job itself"),
        pytest.param("job-a", None, 30, ["/jobs/job-a/work", "/jobs/job-a/saved"], id="start_from.job"),
        pytest.param("job-a", "/jobs/job-a", 30, None, id="retry"),
    ],
)
def test_only_imported_state_gets_a_list_of_source_folders(
    origin_job: str, parent_url: str | None, step: int, expected: list[str] | None
) -> None:
    origin = Origin(origin_job, "/jobs/job-a/checkpoints/step-30", 30)
    restore = read_environment(rank_env(restore=RestoreOrder(Source.MEMORY, step), origin=origin, parent_url=parent_url)).restore
    assert restore is not None
    assert restore.source_folders == expected


def test_the_state_of_another_project_counts_as_imported() -> None:
    origin = Origin("job-a", "/jobs/job-a/checkpoints/step-30", 30, is_of_other_project=True)
    restore = read_environment(rank_env(restore=RestoreOrder(Source.MEMORY, 30), origin=origin)).restore
    assert restore is not None
    assert restore.source_folders == []


def test_pytorch_gets_what_torchrun_gives() -> None:
    env = rank_env()
    assert {name: env.get(name) for name in TORCHRUN} == TORCHRUN


@pytest.mark.parametrize(
    ("node", "gpus", "cuda", "hip"),
    [
        pytest.param({}, 0, "", "-1", id="a job without GPUs"),
        pytest.param({"CUDA_VISIBLE_DEVICES": "4,5"}, 0, "", "-1", id="a job without GPUs on a node that Slurm gave some"),
        pytest.param({"HIP_VISIBLE_DEVICES": "0,1"}, 0, "", "-1", id="a job without GPUs on AMD"),
        pytest.param({"CUDA_VISIBLE_DEVICES": "10,9,8"}, 3, "8,9,10", None, id="what Ray assigned, in a fixed order"),
        pytest.param({"HIP_VISIBLE_DEVICES": "3,2"}, 2, None, "2,3", id="what Ray assigned on AMD, in a fixed order"),
    ],
)
def test_a_job_sees_only_its_own_gpus(node: dict[str, str], gpus: int, cuda: str | None, hip: str | None) -> None:
    env = launcher_env(node, gpus_per_node=gpus)
    assert (env.get("CUDA_VISIBLE_DEVICES"), env.get("HIP_VISIBLE_DEVICES")) == (cuda, hip)
    assert listed_gpus(env) == ((cuda or hip) if gpus else "")


@pytest.mark.parametrize(("node", "order"), [({}, "PCI_BUS_ID"), ({"CUDA_DEVICE_ORDER": "FASTEST_FIRST"}, "FASTEST_FIRST")])
def test_cuda_numbers_gpus_as_nvidia_smi_does_unless_the_operator_has_chosen(node: dict[str, str], order: str) -> None:
    assert launcher_env(node, gpus_per_node=1)["CUDA_DEVICE_ORDER"] == order


def test_accelerate_joins_the_ranks_of_a_job_without_gpus() -> None:
    jobs = (rank_env(), rank_env(gpus_per_node=2), rank_env(env={"ACCELERATE_USE_CPU": "false"}), rank_env(env={"DS_ACCELERATOR": "cpu"}))
    assert [env.get("ACCELERATE_USE_CPU") for env in jobs] == ["true", None, "false", "false"]


def test_a_store_is_only_announced_where_one_is_served() -> None:
    """With the variable but no store behind it, ranks wait forever."""
    env = rank_env(agent_store=False)
    assert "TORCHELASTIC_USE_AGENT_STORE" not in env
    assert env["MASTER_PORT"] == "4000"


@pytest.mark.parametrize(
    ("changes", "has_rank"),
    [
        pytest.param({"framework": "plain", "nodes": 1, "processes_per_node": 1}, False, id="plain, one process"),
        pytest.param({"framework": "plain", "nodes": 1, "processes_per_node": 2}, True, id="plain, two processes"),
        pytest.param({"framework": "plain", "nodes": 2, "processes_per_node": 1}, True, id="plain, two nodes"),
        pytest.param({"framework": "tensorflow", "nodes": 1, "processes_per_node": 1}, False, id="tensorflow, one process"),
        pytest.param({"framework": "pytorch", "nodes": 1, "processes_per_node": 1}, True, id="pytorch, one process"),
    ],
)
def test_only_a_distributed_job_gets_the_variables_of_torchrun(changes: dict[str, Any], has_rank: bool) -> None:
    """Some scripts take RANK as the sign for more than one process."""
    env = rank_env(index=0, local_rank=0, agent_store=False, **changes)
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "GROUP_RANK"):
        assert (name in env) is has_rank, name
    assert env["KEEPSTEP_RANK"] == "0"


def test_tensorflow_workers_get_the_addresses_of_all() -> None:
    given, peers = spec(framework="tensorflow", strategy="multi_worker_mirrored", processes_per_node=2), ("a:1", "a:2", "b:1", "b:2")
    env = rank_environment(given, 1, 0, order(peers=peers), "/shm/x", "/saved", None)
    assert json.loads(env["TF_CONFIG"]) == {"cluster": {"worker": list(peers)}, "task": {"type": "worker", "index": 2}}
    assert "TF_CONFIG" not in rank_env(framework="tensorflow", strategy="mirrored")


@pytest.mark.parametrize(("strategy", "nodes", "gets"), [("ddp", 1, True), ("auto", 1, False), ("auto", 2, True)])
def test_a_single_rank_gets_the_variables_of_torchrun_only_with_ddp(strategy: str, nodes: int, gets: bool) -> None:
    order = LaunchOrder(0, NO_RESTORE, 1, "127.0.0.1", 1, True)
    env = rank_environment(spec(nodes, strategy=strategy), 0, 0, order, "/shm", "/saved", None)
    assert any(not name.startswith("KEEPSTEP_") for name in env) == gets


def test_each_job_and_rank_has_its_own_seed_which_a_retry_keeps() -> None:
    seed = rank_env()["KEEPSTEP_SEED"]
    assert rank_env(local_rank=0)["KEEPSTEP_SEED"] != seed
    assert rank_env(job_id="job-y")["KEEPSTEP_SEED"] != seed
    assert rank_env(job_id="job-y", first_job_id="job-x")["KEEPSTEP_SEED"] == seed


def test_a_rank_learns_how_often_its_job_has_failed() -> None:
    env = rank_environment(spec(), 0, 0, order(failure_gap_s=180.0), "/shm", "/saved", None)
    assert read_environment(env).failure_gap_s == 180.0


@pytest.mark.parametrize(("steps", "seconds", "unprotected"), [(None, None, True), ("auto", None, False), (None, 60.0, False)])
def test_only_a_job_without_checkpoints_may_train_unprotected(steps: Any, seconds: Any, unprotected: bool) -> None:
    assert read_environment(rank_env(every_steps=steps, every_seconds=seconds)).unprotected is unprotected


def test_user_code_reads_the_environment_back() -> None:
    read = read_environment(rank_env(restore=RestoreOrder(Source.MEMORY, 40), every_steps=100))
    assert (read.position.rank, read.position.world_size, read.position.local_rank, read.position.local_world_size) == (3, 4, 1, 2)
    assert (read.position.generation, read.framework, read.strategy) == (GENERATION, "pytorch", "ddp")
    assert (str(read.shm), read.every_steps, read.snapshot_every, read.devices) == ("/shm/x", 100, None, None)
    assert read.store_secret == "of 3"
    assert read.restore is not None
    assert (read.restore.step, read.restore.source, read.restore.staged) == (40, "memory", None)


def test_the_node_is_inherited_but_not_rays_and_our_own_variables() -> None:
    base = {
        "PATH": "/bin",
        "LD_LIBRARY_PATH": "/lib",
        "RAY_ADDRESS": "10.0.0.9:6379",
        "RAY_JOB_ID": "01000000",
        "RAY_AUTH_TOKEN": "secret",
        "KEEPSTEP_TOKEN": "secret",
        "KEEPSTEP_STATE_DIR": "/state",
        "PYTHONBREAKPOINT": "ray.util.rpdb.set_trace",
        "OMP_NUM_THREADS": "1",
    }
    env = launcher_env(base, cpus_per_node=8)
    assert (env["PATH"].endswith(":/bin"), env["LD_LIBRARY_PATH"]) == (True, "/lib")
    assert not [name for name in env if name.startswith("RAY_")]
    assert "secret" not in env.values()
    assert "PYTHONBREAKPOINT" not in env
    assert sorted(name for name in env if name.startswith("KEEPSTEP_")) == ["KEEPSTEP_ATTEMPT", "KEEPSTEP_GROUP", "KEEPSTEP_JOB_ID"]


def test_pytorch_aborts_soon_after_an_error_of_nccl_unless_the_job_wants_longer() -> None:
    name = "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"
    assert launcher_env()[name] == "1000"
    assert launcher_env(env={name: "60000"})[name] == "60000"


def test_the_mark_of_the_cluster_is_passed_on() -> None:
    assert launcher_env({"KEEPSTEP_CLUSTER": "c1"})["KEEPSTEP_CLUSTER"] == "c1"


@pytest.mark.parametrize(("cpus", "processes", "threads"), [(8, 2, "4"), (1, 1, "1"), (0.5, 1, "1"), (1, 4, "1"), (7, 2, "3")])
def test_threads_share_the_cores(cpus: float, processes: int, threads: str) -> None:
    assert launcher_env(cpus_per_node=cpus, processes_per_node=processes)["OMP_NUM_THREADS"] == threads


def test_the_users_environment_wins_where_it_may() -> None:
    user_env = {
        "OMP_NUM_THREADS": "7",
        "PYTHONUNBUFFERED": "",
        "TF_CPP_MIN_LOG_LEVEL": "0",
        "GLOO_SOCKET_IFNAME": "eth9",
        "PATH": "/mine",
        "TMPDIR": "/large",
        "A": "b",
    }
    env = launcher_env({"PATH": "/bin"}, interface="lo", env=user_env)
    assert {name: env[name] for name in user_env} == user_env


def test_the_users_environment_cannot_take_a_process_out_of_its_group() -> None:
    env = launcher_env(env={"KEEPSTEP_GROUP": "job-y.1.0", "KEEPSTEP_JOB_ID": "job-y", "KEEPSTEP_ATTEMPT": "9"})
    assert (env["KEEPSTEP_GROUP"], env["KEEPSTEP_JOB_ID"], env["KEEPSTEP_ATTEMPT"]) == ("job-x.1.1", "job-x", "1")


def test_ranks_speak_over_the_interface_of_their_node() -> None:
    names = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
    assert [launcher_env(interface="eth1")[name] for name in names] == ["eth1", "=eth1"]
    assert [launcher_env(interface=None).get(name) for name in names] == [None, None]
    assert [launcher_env({"NCCL_SOCKET_IFNAME": "ib"}, "lo", env={names[0]: "eth9"})[name] for name in names] == ["eth9", "ib"]


def test_an_interface_is_found_by_the_address_that_it_carries() -> None:
    carried = psutil.net_if_addrs()
    for name, addresses in carried.items():
        for found in addresses:
            if found.family == socket.AF_INET:
                assert find_interface(found.address) == name
    assert find_interface("127.0.0.9") == "lo"
    assert find_interface("203.0.113.7") is None


def test_programs_of_the_interpreters_environment_are_found() -> None:
    own = os.path.dirname(sys.executable)
    assert launcher_env({"PATH": "/usr/bin:/bin"})["PATH"] == f"{own}:/usr/bin:/bin"
    assert launcher_env({"PATH": f"/usr/bin:{own}"})["PATH"] == f"/usr/bin:{own}"
    assert launcher_env({"PATH": "/usr/bin"}, env={"PATH": "/mine"})["PATH"] == "/mine"


@pytest.mark.parametrize(("storage", "gpus", "cached"), [("/shared", 2, True), ("s3://bucket", 0, True), ("s3://bucket", 2, False)])
def test_gpu_nodes_get_a_compilation_cache_only_if_they_share_it(storage: str, gpus: int, cached: bool) -> None:
    assert ("KEEPSTEP_CACHE_DIR" in rank_env(storage_url=storage, gpus_per_node=gpus)) == cached


def in_place_env(given: dict[str, str], **changes: Any) -> dict[str, str]:
    agent = {"CUDA_VISIBLE_DEVICES": "0", "RAY_JOB_ID": "1", CLUSTER_MARK: "ours"}
    return in_place_environment(agent, given, spec(in_place=InPlace(), **changes), "job-x.1.1", None)


@pytest.mark.parametrize(
    "name", ["CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER", "PATH", "TMPDIR", "RAY_JOB_ID", "KEEPSTEP_CALLBACKS", "OMP_NUM_THREADS"]
)
def test_in_place_a_variable_stays_as_given_or_unset(name: str) -> None:
    assert in_place_env({name: "3,1"}, processes_per_node=2)[name] == "3,1"
    assert name not in in_place_env({}, processes_per_node=1)


def test_in_place_several_ranks_get_one_thread_each() -> None:
    assert in_place_env({}, processes_per_node=2)["OMP_NUM_THREADS"] == "1"


def test_in_place_stale_variables_of_the_caller_do_not_win() -> None:
    env = in_place_env({"RANK": "5", "MASTER_ADDR": "pod-0", CLUSTER_MARK: "theirs"})
    assert (env.get("RANK"), env.get("MASTER_ADDR"), env[CLUSTER_MARK]) == (None, None, "ours")


def test_in_place_ranks_get_only_what_torchrun_would_set() -> None:
    env = rank_env(in_place=InPlace(restarts=3))
    assert (env.get("ACCELERATE_USE_CPU"), env["TORCHELASTIC_MAX_RESTARTS"]) == (None, "3")
