"""The systemd units are valid, protected, and never stop a training because of something else."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.adapters.storage.access import open_passages
from tests.users import NOBODY, needs_root

FOLDER = Path(__file__).parents[2] / "deploy" / "systemd"
UNITS = sorted(FOLDER.glob("*.service"))
SAFE_ENOUGH = {"keepstep-api": 4.0, "keepstep-reconciler": 4.0, "keepstep-head": 8.0, "keepstep-worker": 8.0}  # 10: not protected at all
READS_AND_DELETES = """
import sys
from orchestrator.adapters.storage.checkpoints import StoredCheckpoints
from workers.checkpoint.storage import open_folder, read_small
assert read_small(open_folder(sys.argv[1]), "log") == b"text"
StoredCheckpoints().remove_folder(sys.argv[1])
"""
needs_systemd = pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")


@pytest.fixture
def installed(tmp_path: Path) -> Path:
    """Return a folder with the units. They run the programs of this environment."""
    for unit in UNITS:
        (tmp_path / unit.name).write_text(unit.read_text().replace("/opt/keepstep", sys.prefix))
    return tmp_path


@needs_systemd
def test_systemd_accepts_all_units(installed: Path) -> None:
    done = subprocess.run(["systemd-analyze", "verify", *map(str, installed.iterdir())], capture_output=True, text=True, check=False)
    about_ours = [line for line in done.stderr.splitlines() if "keepstep" in line]
    assert (done.returncode, about_ours) == (0, [])


@needs_systemd
@pytest.mark.parametrize("name", SAFE_ENOUGH)
def test_units_are_protected(installed: Path, name: str) -> None:
    done = subprocess.run(
        ["systemd-analyze", "security", "--offline=true", str(installed / f"{name}.service")], capture_output=True, text=True, check=True
    )
    exposure = re.search(r"exposure level for .*: ([0-9.]+)", done.stdout)
    assert exposure is not None
    assert float(exposure[1]) <= SAFE_ENOUGH[name]


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_no_unit_stops_another_one(unit: Path) -> None:
    assert not re.search(r"^(Requires|Requisite|BindsTo|PartOf|Conflicts|Upholds)=", unit.read_text(), re.M)
    assert "\nRestart=always\n" in unit.read_text()


@pytest.mark.parametrize("name", ["keepstep-head", "keepstep-worker"])
def test_units_that_may_train_can_lock_memory_for_rdma(name: str) -> None:
    assert "\nLimitMEMLOCK=infinity\n" in (FOLDER / f"{name}.service").read_text()


@pytest.mark.parametrize("name", ["keepstep-head", "keepstep-worker"])
def test_one_process_without_memory_does_not_end_the_others(name: str) -> None:
    """By default, systemd stops the whole unit."""
    assert "\nOOMPolicy=continue\n" in (FOLDER / f"{name}.service").read_text()


@pytest.mark.parametrize("unit", UNITS, ids=lambda unit: unit.stem)
def test_units_can_switch_users(unit: Path) -> None:
    assert not re.search(r"^(User|DynamicUser|PrivateUsers)=", unit.read_text(), re.M)


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("name", ["keepstep-api", "keepstep-reconciler"])
def test_the_servers_capabilities_suffice_for_the_files_of_a_unix_user(name: str, open_place: Path) -> None:
    open_passages(str(open_place))
    job = open_place / "jobs" / "job-aaaaaaaaaaaa"
    job.mkdir(mode=0o700)
    (job / "log").write_text("text")
    for path in (job, job / "log"):
        os.chown(path, NOBODY, -1)
    (line,) = re.findall(r"^CapabilityBoundingSet=(.*)", (FOLDER / f"{name}.service").read_text(), re.M)
    capabilities = ",".join(["-all", *line.lower().replace("cap_", "+").split()])
    subprocess.check_call(["setpriv", "--no-new-privs", f"--bounding-set={capabilities}", sys.executable, "-c", READS_AND_DELETES, job])
    assert not job.exists()
