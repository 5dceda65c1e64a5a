"""Two projects share four GPUs. The nodes only pretend to have them, so the jobs compute on CPUs."""

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.cluster.conftest import Job, Server, running_server, wait_for
from tests.workers.health.metadata import Metadata, metadata

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(900)]
STEPS = 200


@pytest.fixture(scope="module")
def cloud() -> Iterator[Metadata]:
    with metadata() as service:
        yield service


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, cloud: Metadata) -> Iterator[Server]:
    state = tmp_path_factory.mktemp("shared-by-two")
    (state / "health.toml").write_text(f'poll_seconds = 1\nstart_delay_seconds = 0\ncloud = "aws"\nmetadata_url = "{cloud.url}"\n')
    with running_server(state, gpus=2, KEEPSTEP_MIN_RUN_S="1") as server:
        for project in ("vision", "speech"):
            server.post(f"/projects/{project}", {"quota": 2}).raise_for_status()
        yield server


def submit(site: Server, project: str, step_s: float, **spec: Any) -> Job:
    env = {"STEPS": str(STEPS), "STEP_S": str(step_s), "CUDA_VISIBLE_DEVICES": ""}
    resources = {"processes_per_node": 1, "gpus_per_node": 1, "cpus_per_node": 0.5}
    checkpoint = {"snapshot_every_steps": 1, "every_steps": 10**6}
    return site.submit_script("moves", project=project, env=env, resources=resources, checkpoint=checkpoint, preemptible=True, **spec)


def gpus_in_use(site: Server) -> dict[str, int]:
    return {project["name"]: sum(project["used"].values()) for project in site.get("/projects")["items"] if project["quota"]}


def restart_server_when(site: Server, what: str, check: Callable[[], Any]) -> None:
    wait_for(what, check, 120)
    site.kill()
    site.up()


def test_a_project_gets_its_quota_back_and_its_victims_lose_nothing_although_the_server_dies(site: Server) -> None:
    borrowers = [submit(site, "vision", 2.0) for _ in range(4)]
    for job in borrowers:
        job.wait_step(2, 240)
    assert gpus_in_use(site) == {"speech": 0, "vision": 4}
    plan = site.post("/jobs/plan", borrowers[0].get()["spec"] | {"project": "speech"}).json()
    assert "of project vision saves and waits" in plan["message"], plan
    owners = [submit(site, "speech", 2.0)]
    restart_server_when(site, "the claim", lambda: owners[0].messages("Preempting"))
    restart_server_when(site, "the victim's checkpoint", lambda: any(job.items("checkpoints") for job in borrowers[2:]))
    owners.append(submit(site, "speech", 2.0))

    def is_giving_way(job: Job) -> bool:
        return "giving up nodes" in job.get()["message"] or "Preempted" in job.reasons()

    restart_server_when(site, "the next victim's pause", lambda: all(map(is_giving_way, borrowers[2:])))
    wait_for("both projects have their quota", lambda: gpus_in_use(site)["speech"] >= 2 and gpus_in_use(site)["vision"] <= 2, 120)

    jobs = borrowers + owners
    for job in jobs:
        wait_for("its folder", (job.home / "work").exists)
        (job.home / "work" / "hurry").touch()
    assert [(job.wait(600)["state"], job.items("incidents")) for job in jobs] == [("SUCCEEDED", [])] * len(jobs)
    assert [job.get()["attempt"] > 1 for job in borrowers] == [False, False, True, True]
    assert len({(job.home / "work" / "weights").read_text() for job in jobs}) == 1
    for job in borrowers[2:]:
        assert len((job.home / "work" / "samples").read_text().splitlines()) in (STEPS, STEPS + 1)  # one may verify the resume
        job.assert_nothing_left()


def test_a_spot_notice_saves_a_job_that_has_nowhere_to_go(site: Server, cloud: Metadata) -> None:
    job = submit(site, "vision", 0.5)
    job.wait_step(3, 120)
    cloud.ends_at = time.time() + 120
    waiting = job.wait_state("PENDING", 90)
    assert (waiting["checkpoint_step"], job.items("incidents")) == (waiting["step"], [])
    assert job.messages("Preempted", "goes away")
    assert not (job.home / "work" / "weights").exists()  # the code after its loop has not run
