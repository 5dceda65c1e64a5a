"""Promise 4: the state that KeepStep was given comes back bit for bit. Where a step is repeated, it checks the resume."""

import sys
from pathlib import Path
from typing import Any

import pytest

import keepstep
from tests.promises import faults
from tests.promises.bare import train_bare
from tests.promises.cluster import DDP, ON_TWO_NODES, WALK, Cluster
from tests.promises.scripts.witness import digest_arrays

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

STACKS_ENVIRONMENT = Path(f"{sys.prefix}-newest")  # has DeepSpeed and TRL
EACH_STEP = {"snapshot_every_steps": 1}
IN_FIRST_EPOCH = 4
IN_SECOND_EPOCH = 8


def lose_a_rank_and_a_node(cluster: Cluster, command: str, training_ranks: int = 2, **spec: Any) -> str:
    """Require that a job on two nodes recovers from both faults without storage. Return the digest of its weights."""
    job = cluster.submit(command, hold_at=[IN_FIRST_EPOCH, IN_SECOND_EPOCH], resources={"nodes": 2}, checkpoint=EACH_STEP, **spec)
    job.wait_for_hold(IN_FIRST_EPOCH, training_ranks)
    faults.kill_rank(job, job.get()["world_size"] - 1)
    job.wait_for_hold(IN_SECOND_EPOCH, training_ranks)
    job.wait_for_recovery()
    faults.kill_node(cluster, job, rank=0)
    weights = job.finish()

    assert [incident["cause"] for incident in job.incidents()] == ["signal", "node_lost"]
    assert [incident["restored_from"] for incident in job.incidents()] == ["memory", "peer"]
    assert max(incident["lost_steps"] for incident in job.incidents()) <= 1
    assert job.steps().count(1) == 1
    assert not job.warnings() & {"ResumeDiffers", "StateNotSaved", "StateChanged"}
    return weights


@pytest.mark.parametrize(
    ("framework", "command"),
    [
        pytest.param("pytorch", "python with_torch.py ddp 12", id="DDP"),
        pytest.param("pytorch", "python with_torch.py fsdp 12", id="FSDP"),
        pytest.param("transformers", "python with_trainer.py", id="Trainer"),
        pytest.param("lightning", "python with_lightning.py ddp", id="Lightning"),
        pytest.param("tensorflow", "python with_keras.py multi_worker_mirrored", id="MultiWorkerMirrored"),
        pytest.param("jax", "python with_jax.py", id="JAX"),
    ],
)
def test_a_lost_rank_and_a_lost_node_change_no_bit(cluster: Cluster, framework: str, command: str) -> None:
    assert lose_a_rank_and_a_node(cluster, command, framework=framework) == train_bare(command, ranks=2)


@pytest.mark.parametrize(
    ("command", "env"),
    [
        pytest.param("python with_deepspeed.py", {"DS_ACCELERATOR": "cpu", "TORCHDYNAMO_DISABLE": "1"}, id="DeepSpeed"),
        pytest.param("python with_trl.py", {}, id="TRL"),
    ],
)
def test_they_change_no_bit_in_the_jobs_own_environment(cluster: Cluster, command: str, env: dict[str, str]) -> None:
    assert STACKS_ENVIRONMENT.exists(), "run `make test-promises`, which builds this environment"
    weights = lose_a_rank_and_a_node(cluster, command, framework="pytorch", runtime={"venv": str(STACKS_ENVIRONMENT)}, env=env)

    assert weights == train_bare(command, 2, STACKS_ENVIRONMENT, **env)


def test_a_lost_parameter_server_and_the_chiefs_lost_node_change_no_bit(cluster: Cluster) -> None:
    command = "python with_parameter_servers.py"
    spec = {"framework": "tensorflow", "strategy": "parameter_server", "roles": {"worker": 2, "ps": 1}}

    assert lose_a_rank_and_a_node(cluster, command, training_ranks=1, **spec) == train_bare(command)


def test_a_mirrored_fit_resumes_in_mid_epoch_and_the_resume_is_checked(cluster: Cluster) -> None:
    command = "python with_keras.py mirrored"
    spec = {"framework": "tensorflow", "resources": {"devices_per_node": 2}, "checkpoint": EACH_STEP}
    job = cluster.submit(command, hold_at=[IN_SECOND_EPOCH], **spec)
    job.wait_for_hold(IN_SECOND_EPOCH)
    faults.kill_rank(job, 0)

    assert job.finish() == train_bare(command, KEEPSTEP_DEVICES="2")
    assert job.steps().count(1) == 1
    assert job.incidents()[0]["verification"] == "exact"


def test_a_resume_without_the_optimizer_says_that_it_differs(cluster: Cluster) -> None:
    job = cluster.submit("python with_torch.py ddp 12 forgetful", hold_at=[IN_SECOND_EPOCH], framework="pytorch", checkpoint=EACH_STEP)
    job.wait_for_hold(IN_SECOND_EPOCH)
    faults.kill_rank(job, 0)
    job.finish()

    assert job.incidents()[0]["verification"] == "differs"
    assert "ResumeDiffers" in job.warnings()


def test_a_suspended_job_saves_its_last_step_and_continues_exactly(cluster: Cluster) -> None:
    job = cluster.submit(DDP, **ON_TWO_NODES)
    job.wait_for_new_steps(7)
    job.suspend()
    assert job.checkpoints()[0]["step"] == job.steps()[-1]
    cluster.client.resume(job.id)

    assert job.finish() == train_bare(DDP, ranks=2)
    assert job.steps().count(1) == 1


def test_a_downloaded_checkpoint_has_the_final_weights(cluster: Cluster, tmp_path: Path) -> None:
    job = cluster.submit(WALK)
    job.finish()
    checkpoint = keepstep.load(cluster.client.download_checkpoint(job.id, "latest", tmp_path))

    assert digest_arrays([checkpoint.read("weights")]) == train_bare(WALK)
