"""A job with large shards, random kills at its most delicate moments, and the check that its training was not changed by them."""

import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from keepstep.snapshot.slots import WRITING, read_header
from tests.cluster.conftest import FINAL_STATES, Job, Server, wait_for

MOMENT_TIMEOUT_S = 90  # for a moment to come
RECOVERY_S = 400

Kill = Callable[[Job, int], None]  # hits a rank, or what stands above it


def start_sharded_job(server: Server, nodes: int, shard_mb: int, **spec: Any) -> Job:
    """Start the job with one rank on each node, and wait for some steps. By default, its state can only come from memory."""
    resources = {"nodes": nodes, "processes_per_node": 1} | spec.pop("resources", {})
    env = {"SHARD_MB": str(shard_mb)} | spec.pop("env", {})
    spec = {"checkpoint": {"snapshot_every_steps": 1, "every_steps": 10**6}, "restart": {"max_infrastructure": 1000}} | spec
    job = server.submit_script("shards", resources=resources, env=env, **spec)
    job.wait_step(5, RECOVERY_S)
    return job


def digests(job: Job) -> set[str]:
    return set((job.home / "work" / "digests").read_text().splitlines())


def end_training(job: Job) -> dict[str, Any]:
    """End the training, which must succeed and leave nothing behind. Return the job's record."""
    job.let_finish()
    ended: dict[str, Any] = job.wait(RECOVERY_S)
    assert ended["state"] == "SUCCEEDED", ended["message"]
    job.assert_nothing_left()
    return ended


def undisturbed_digests(server: Server, ended: dict[str, Any]) -> set[str]:
    """Repeat the training of an ended job on one node, without any fault, and return its digests."""
    env = {"SHARD_MB": ended["spec"]["env"]["SHARD_MB"], "STEPS": str(ended["step"]), "STEP_S": "0"}
    resources = {"nodes": 1, "processes_per_node": ended["world_size"]}
    plain = server.submit_script("shards", resources=resources, env=env, checkpoint={"snapshot_every_steps": 10**6, "every_steps": 10**6})
    outcome = (plain.wait(3600)["state"], [incident["evidence"] for incident in plain.items("incidents")])
    assert outcome == ("SUCCEEDED", []), outcome
    return digests(plain)


def assert_exact(job: Job) -> None:
    """End the training. After every step, repeated ones included, each rank must have had the state of an undisturbed run."""
    ended = end_training(job)
    assert digests(job) == undisturbed_digests(job.server, ended)


def shm_folders(job: Job) -> list[Path]:
    """Return the job's shared memory on each of its nodes, as seen from this machine."""
    found = {}
    for pid in job.processes():
        with suppress(OSError):
            shm = Path(f"/proc/{pid}/root/dev/shm")
            found |= {folder.name: folder for pattern in (f"*/{job.id}*", f"{job.id}*") for folder in shm.glob(pattern)}
    return list(found.values())


def _is_writing_snapshot(nodes: list[Path]) -> bool:
    with suppress(OSError):
        return any((header := read_header(slot)) and header.state == WRITING for node in nodes for slot in node.glob("snap-*"))
    return False


def _await(check: Callable[[], Any]) -> bool:
    deadline = time.monotonic() + MOMENT_TIMEOUT_S
    while not check():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.003)
    return True


def _await_snapshot_copy(job: Job) -> bool:
    nodes = shm_folders(job)
    return _await(lambda: _is_writing_snapshot(nodes))


def _await_peer_transfer(job: Job) -> bool:
    nodes = shm_folders(job)
    came = _await(lambda: _is_writing_snapshot(nodes)) and _await(lambda: not _is_writing_snapshot(nodes))
    time.sleep(0.03)
    return came


def _await_checkpoint_write(job: Job) -> bool:
    def writes() -> bool:
        with suppress(OSError):
            return any((job.home / "checkpoints").glob("*/*.part"))
        return False

    return _await(writes)


def _await_rebuild(job: Job, before: set[str]) -> bool:
    return _await(lambda: _is_writing_snapshot([node for node in shm_folders(job) if node.name not in before]))


def wait_until_recovered(job: Job) -> None:
    best = job.get()["best_step"]
    wait_for("new steps", lambda: (now := job.get())["state"] in FINAL_STATES or now["best_step"] >= best + 3, RECOVERY_S)
    assert job.get()["state"] not in FINAL_STATES, job.get()["message"]


def kill_at_random(job: Job, kills: Mapping[str, Kill], count: int, seed: int, repair: Callable[[], None]) -> None:
    """Hit the job ``count`` times. ``kills`` has one named "node". ``repair`` brings lost nodes back."""
    chance, ranks = random.Random(seed), job.get()["world_size"]
    moments = {
        "copy": _await_snapshot_copy,
        "transfer": _await_peer_transfer,
        "checkpoint": _await_checkpoint_write,
        "any": lambda _: not time.sleep(chance.random()),
    }
    done = 0
    while done < count:
        what, moment, rank = chance.choice(list(kills)), chance.choice([*moments, "rebuild"]), chance.randrange(ranks)
        known = len(job.items("incidents"))
        if moment == "rebuild":
            before = {node.name for node in shm_folders(job) if any(node.glob("snap-*"))}  # without the spare
            kills["node"](job, chance.randrange(ranks))
            came, done = _await_rebuild(job, before), done + 1
        else:
            came = moments[moment](job)
        kills[what](job, rank)
        done += 1
        if what == "node" and moment == "rebuild":  # no other node is left
            repair()
        wait_until_recovered(job)
        found = [(i["cause"], i["restored_from"], i["lost_steps"], i["recovery_seconds"]) for i in job.items("incidents")[known:]]
        print(f"{done}: {what} {rank} during {moment if came else 'any'}: {found}", flush=True)
        repair()
