"""A job that changes its nodes, and the checks that its training was not changed by that."""

import json
from collections import defaultdict
from typing import Any

from keepstep.data import Batches
from tests.cluster.conftest import ROUND_STEPS, Job, Server, wait_for


def start_movable_job(server: Server, resources: dict[str, int], **spec: Any) -> Job:
    """Start the job and wait for some steps. It writes no checkpoint before its end, so its state can only come from memory."""
    checkpoint = {"snapshot_every_steps": 1, "every_steps": 10**6} | spec.pop("checkpoint", {})
    job = server.submit_script("moves", resources={"processes_per_node": 1} | resources, checkpoint=checkpoint, **spec)
    job.wait_step(5, 180)
    return job


def node_of(job: Job, rank: int) -> dict[str, Any]:
    node_id = next(found["node_id"] for found in job.items("ranks") if found["rank"] == rank)
    return next(node for node in job.server.get("/nodes")["items"] if node["id"] == node_id)


def wait_event(job: Job, reason: str, part: str = "", count: int = 1, limit_s: float = 120) -> str:
    """Return the message of an event that contains ``part``, once it has happened ``count`` times and the job has made new steps since."""
    wait_for(f"{reason} {part} {count}", lambda: len(job.messages(reason, part)) >= count, limit_s)
    job.wait_step(job.get()["best_step"] + 3, limit_s)
    return job.messages(reason, part)[count - 1]


def loss_curve(job: Job) -> list[tuple[int, float]]:
    items = job.server.get(f"/jobs/{job.id}/metrics", names="loss", points=10_000)["items"]
    return [(step, value) for metric in items for step, _, value, _, _ in metric["points"]]


def expected_loss_curve(first: int, last: int) -> list[tuple[int, float]]:
    """Return the loss that the scripts ``moves`` and ``measures`` report for these steps."""
    return [(step, 2 * step) for step in range(first, last + 1)]


def assert_node_replaced(job: Job, count: int, node_id: str) -> None:
    incident = job.wait_recovered(count, 120)
    assert (incident["cause"], incident["blamed_node"]) == ("node_lost", node_id)
    assert (incident["action"], incident["restored_from"]) == ("replace_node", "peer")
    assert incident["lost_steps"] <= ROUND_STEPS


def finish_and_check_samples(job: Job, attempts: int = 1) -> int:
    """End the training, and return its last step. Every step must have used exactly the samples of an undisturbed one."""
    job.let_finish()
    ended = job.wait(120)
    assert (ended["state"], ended["attempt"]) == ("SUCCEEDED", attempts)
    assert not (job.home / "work" / "beside").exists(), "two copies of a rank ran at the same time"
    assert not job.messages("ResumeDiffers")
    used: dict[int, dict[int, list[int]]] = defaultdict(lambda: defaultdict(list))
    for step, generation, _, samples in sorted(map(json.loads, (job.home / "work" / "samples").read_text().splitlines())):
        used[step][generation] += samples
    ranks = [Batches(242, 24, rank=rank, world_size=ended["world_size"]).forever() for rank in range(ended["world_size"])]
    for step in range(1, ended["step"] + 1):
        assert used[step][max(used[step])] == [sample for rank in ranks for sample in next(rank)], step
    return int(ended["step"])


def finish_and_check_weights(job: Job, attempts: int = 1) -> None:
    """End the training. Its weights must equal, bit for bit, those of the same number of steps without any fault."""
    steps, resources = finish_and_check_samples(job, attempts), job.get()["spec"]["resources"]
    ranks = {"nodes": 1, "processes_per_node": resources["nodes"] * resources["processes_per_node"]}
    plain = start_movable_job(job.server, ranks, env={"STEPS": str(steps), "STEP_S": "0"})
    assert (plain.wait(120)["state"], plain.items("incidents")) == ("SUCCEEDED", [])
    assert (job.home / "work" / "weights").read_text() == (plain.home / "work" / "weights").read_text()
