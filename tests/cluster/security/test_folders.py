"""What a running cluster has on its machine is closed to other users, though Ray opens its own folders to all."""

import json
import os
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from orchestrator.cluster.processes import cluster_record
from tests.cluster.conftest import SCRIPTS, Server, wait_for
from tests.users import open_to_nobody
from workers.system.private_files import OTHERS, is_accessible

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive]
PRINTS_PATH_SETTINGS = """import json, os, sys
print(json.dumps([sys.flags.safe_path, "PYTHONSAFEPATH" in os.environ, sys.path[0] == os.getcwd()]), flush=True)
"""


def paths_under(root: Path) -> set[Path]:
    return {root, *(Path(folder, name) for folder, folders, files in os.walk(root) for name in (*folders, *files))}


def temp_paths_in_use(cluster: cluster_record.ClusterRecord) -> set[Path]:
    """Files, sockets and current folders of its processes in places where all users can write."""
    found = set()
    for process in cluster_record.list_cluster_processes(cluster.id):
        with suppress(psutil.Error):
            sockets = [str(one.laddr) for one in process.net_connections("unix")]
            found |= {Path(path) for path in (process.cwd(), *(file.path for file in process.open_files()), *sockets)}
    return {path for path in found if path.parts[:2] == ("/", "tmp") or path.parts[:3] == ("/", "dev", "shm")}


def is_open_to_others(path: Path) -> bool:
    try:
        return is_accessible(path)
    except FileNotFoundError:  # it is gone since it was listed
        return False


def test_another_user_can_neither_read_nor_write_what_a_running_cluster_has(server: Server) -> None:
    """By the permissions of the whole path, and by the kernel's own word where the test can ask as another user."""
    resources = {"nodes": 2, "processes_per_node": 1}
    files = {"train.py": PRINTS_PATH_SETTINGS + (SCRIPTS / "trains.py").read_text()}
    job = server.submit(files, resources=resources, checkpoint={"every_steps": 20, "snapshot_every_steps": 1})
    server.start_monitor("local-1")
    wait_for("a checkpoint", lambda: job.items("checkpoints"))
    cluster = cluster_record.ClusterRecord(**json.loads((server.state_dir / "cluster.json").read_text()))
    used = temp_paths_in_use(cluster)
    own = (
        server.state_dir,
        *server.state_dir.iterdir(),
        *cluster_record.cluster_folders(cluster),
    )  # pytest's folder would hide the first ones
    paths = {path for root in own for path in paths_under(root)} | used
    paths -= {path for path in paths_under(server.state_dir / "cache") if path.is_symlink()}  # runtimes link to Python and to our code
    reached = {path for path in paths if is_open_to_others(path)} | set(open_to_nobody(paths) if os.geteuid() == 0 else ())
    readable = {path.name for path in own if path.stat().st_mode & OTHERS}
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"

    for kind in ("snap-*", "board-0", "plasma_store", "raylet.out", "keepstep.db-wal", "manifest.json", "rank-0.log"):
        assert any(path.match(kind) for path in paths), f"no {kind} among {len(paths)} paths"
    assert used
    assert reached == set()
    assert readable == {"up.log", "health.toml"}  # the test's own
    assert json.loads(job.log(0).splitlines()[0]) == [False, False, True]  # as in `python train.py`
