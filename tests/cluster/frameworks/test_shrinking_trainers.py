"""Jobs of the Hugging Face Trainer and Lightning lose a node while none is free, and get one back."""

from itertools import chain, groupby

import pytest

from tests.cluster.conftest import Job, Server, wait_for
from tests.cluster.disturbing import kill_nodes_of, post_node_action
from tests.cluster.moving import node_of
from tests.keepstep.group import PROGRAMS
from tests.keepstep.shrinking import assert_same_training, read_batches, read_rows

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
SAMPLES, EPOCHS, STEPS_PER_EPOCH = 54, 24, 5  # the last step of an epoch has half as many samples


def submit(server: Server, library: str, *options: str) -> Job:
    return server.submit(
        {"train.py": (PROGRAMS / "train_shrinking.py").read_text()},
        framework=library,
        command=["python", "train.py", library, *options, f"samples:{SAMPLES}", f"epochs:{EPOCHS}"],
        env={"FULL_SIZE": "2", "OMP_NUM_THREADS": "1"},
        resources={"nodes": 2, "min_nodes": 1},
        checkpoint={"snapshot_every_steps": 1, "every_steps": 20},
        timeouts={"shrink_s": 0},
    )


def wait_for_steps_on(job: Job, ranks: int, steps: int) -> None:
    def count_steps() -> int:
        rows = read_rows(path) if (path := job.home / "work" / "batches").exists() else []
        last_size = next((list(same) for _, same in groupby(reversed(rows), lambda row: row[2])), [])
        return len({step for step, _, size, _ in last_size if size == ranks})

    wait_for(f"{steps} steps on {ranks} ranks", lambda: count_steps() > steps, 240)


@pytest.mark.parametrize(("library", "sharding"), [("transformers", "fsdp"), ("lightning", "ddp")])
def test_two_nodes_then_one_then_two_train_the_same(server: Server, library: str, sharding: str) -> None:
    job = submit(server, library, sharding, "waits")
    wait_for_steps_on(job, ranks=2, steps=7)
    kept = node_of(job, 0)["name"]
    lost = node_of(job, 1)["name"]
    (free,) = {node["name"] for node in server.get("/nodes")["items"]} - {kept, lost}
    post_node_action(server, "cordon", free)
    post_node_action(server, "cordon", lost)
    kill_nodes_of(job, 1)
    wait_for_steps_on(job, ranks=1, steps=STEPS_PER_EPOCH + 1)
    post_node_action(server, "uncordon", free)
    wait_for_steps_on(job, ranks=2, steps=2)
    (job.home / "work" / "hurry").touch()
    ended = job.wait(120)
    assert (ended["state"], ended["attempt"], ended["step"]) == ("SUCCEEDED", 1, EPOCHS * STEPS_PER_EPOCH)
    assert ended["warnings"] == []
    assert [(incident["cause"], incident["action"]) for incident in job.items("incidents")] == [("node_lost", "resize")]
    assert "can train on 2 or 1 nodes" in job.log(0, generation=0)

    batches = read_batches(job.home / "work")
    for first in range(1, ended["step"], STEPS_PER_EPOCH):
        epoch = chain.from_iterable(batches[step] for step in range(first, first + STEPS_PER_EPOCH))
        assert sorted(chain.from_iterable(epoch)) == list(range(SAMPLES))
    undisturbed = submit(server, library, sharding)
    assert undisturbed.wait(240)["state"] == "SUCCEEDED"
    assert_same_training(job.home / "work", undisturbed.home / "work")
