"""Records what this version leaves on disk, for all later versions to open: ``python -m tests.releases.record X.Y``.

Run it once for each release. Never change the files of an earlier one.
"""

import json
import shutil
import subprocess
import sys
from base64 import urlsafe_b64encode
from hashlib import sha256
from pathlib import Path
from typing import Any

from tests.cluster.conftest import KEEPSTEP, Job, Server, running_server, wait_for

HERE = Path(__file__).parent
RELEASES = sorted(folder for folder in HERE.iterdir() if (folder / "backup.db").exists())
MIGRATIONS = HERE.parents[1] / "migrations/versions"
STATE = Path("/tmp/keepstep-release")  # the database holds this path
KEY = urlsafe_b64encode(b"only for the tests of releases..").decode()
PARTS = ("", "/events", "/incidents", "/checkpoints", "/ranks", "/ledger", "/metrics")


def checksum(file: Path) -> str:
    return sha256(file.read_bytes()).hexdigest()


def train(server: Server, name: str, env: dict[str, str] | None = None) -> Job:
    """Submit the training, and wait until it pauses."""
    resources = {"nodes": 1, "processes_per_node": 2}
    spec: dict[str, Any] = {"checkpoint": {"every_steps": 20, "keep_last": 2, "snapshot_every_steps": 1}, "resources": resources}
    files = {"train.py": (HERE / "train.py").read_text()}
    job = server.submit(files, name=name, labels={"team": "vision"}, secrets={"PASSWORD": "open sesame"}, env=env or {}, **spec)
    job.wait_step(30, 120)
    return job


def record(folder: Path) -> None:
    """Record a job that survived a kill and succeeded, and its twin, suspended in the middle."""
    with running_server(STATE, nodes=1, KEEPSTEP_SECRETS_KEY=KEY) as server:
        finished = train(server, "finished")
        server.post(f"/jobs/{finished.id}/drills", {"fault": "kill", "rank": 1}).raise_for_status()
        finished.wait_recovered(1)
        (finished.home / "work" / "hurry").touch()
        assert finished.wait()["state"] == "SUCCEEDED"
        suspended = train(server, "suspended")
        server.post(f"/jobs/{suspended.id}/suspend").raise_for_status()
        suspended.wait_state("SUSPENDED")
        wait_for("its checkpoint is listed", lambda: suspended.get()["checkpoint_step"] == suspended.get()["step"])
        answers = {f"/jobs/{job.id}{part}": server.get(f"/jobs/{job.id}{part}") for job in (finished, suspended) for part in PARTS}
    folder.mkdir()
    subprocess.run([KEEPSTEP, "db", "backup", folder / "backup.db", "--state-dir", STATE], check=True)
    shutil.copytree(server.storage, folder / "storage", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "answers.json").write_text(json.dumps(answers, indent=1) + "\n")
    (folder / "migrations.json").write_text(json.dumps({file.name: checksum(file) for file in sorted(MIGRATIONS.glob("*.py"))}) + "\n")


if __name__ == "__main__":
    STATE.mkdir(mode=0o700)
    try:
        record(HERE / sys.argv[1])
    finally:
        shutil.rmtree(STATE)
