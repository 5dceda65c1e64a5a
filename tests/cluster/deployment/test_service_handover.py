"""A user's `keepstep up` becomes root's service by the commands that the refusal names. Her job continues in the moved storage."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from tests.cluster.conftest import SCRIPTS, Job, wait_for
from tests.cluster.deployed import ReadmeCluster
from tests.cluster.hosts import NEEDS_HOSTS, booted
from tests.cluster.moving import finish

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(600), NEEDS_HOSTS]


def test_a_users_job_continues_in_the_service() -> None:
    with booted(1) as hosts:
        cluster = ReadmeCluster(hosts)

        def as_ann(script: str) -> str:
            return cluster.run(1, f"cd ~ann; runuser -u ann -- sh -ec {shlex.quote(script)}")

        cluster.install_program(1)
        cluster.run(1, "useradd -m ann")
        as_ann(f"mkdir code; cp {SCRIPTS}/moves.py code; keepstep up > up.log 2>&1 &")
        wait_for("her server", lambda: "listens" in as_ann("cat up.log"), 120)
        job = Job(cluster, json.loads(as_ann("cd code; keepstep run --framework pytorch --detach --json -- python moves.py"))["id"])

        def has_stepped() -> bool:
            seen = json.loads(as_ann(f"keepstep get {job.id} --json"))
            assert seen["state"] != "FAILED", seen["message"]
            return bool(seen["step"])

        wait_for("a step", has_stepped, 120)

        down, chown, option, _ = re.findall(r"`(.*?)`", cluster.run(1, "! SUDO_USER=ann keepstep up --service 2>&1"))
        as_ann(down)
        cluster.run(1, chown.removeprefix("sudo "))
        cluster.run(1, "mv ~ann/.local/state/keepstep/storage /srv/storage")
        cluster.start_server("SUDO_USER=ann", option)
        assert job.id in cluster.run(1, "keepstep ls")
        job.wait_step(job.get()["best_step"] + 3, 120)
        last_step = finish(job, attempts=2)
        assert job.messages("ColdStart") == []
        assert len((job.home / "work" / "samples").read_text().splitlines()) == last_step, "no step was repeated"
