"""What each import loads. ``keepstep`` runs beside any training code, so it must load no framework. The server must not load Ray."""

import json
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

import pytest

from keepstep import launcher

HEAVY = {"ray", "torch", "tensorflow", "keras", "jax", "sqlalchemy", "alembic", "fastapi", "pydantic", "orchestrator", "api"}


def _imported(module: str) -> set[str]:
    program = f"import sys, json, {module}; print(json.dumps(sorted({{name.partition('.')[0] for name in sys.modules}})))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    return set(json.loads(done.stdout))


def test_workers_brings_no_framework() -> None:
    assert _imported("workers") & HEAVY == set()


def test_a_script_loads_only_what_it_uses() -> None:
    assert _imported("keepstep") & (HEAVY | {"httpx", "workers"}) == set()


@pytest.mark.slow
def test_the_client_brings_no_part_of_the_server() -> None:
    assert _imported("keepstep.client.client, keepstep.client.submission.job_file") & (HEAVY | {"workers"}) == set()


@pytest.mark.parametrize(
    "module",
    [
        "keepstep.run.start",
        "keepstep.frameworks.registry",
        "workers.contract.messages",
        "workers.policy.machine",
        "workers.storage.folders",
    ],
)
def test_no_part_of_a_rank_brings_more_than_its_framework(module: str) -> None:
    assert _imported(module) & (HEAVY - {"pydantic"}) == set()


@pytest.mark.slow
def test_the_launcher_needs_only_numpy_and_xxhash() -> None:
    modules = ", ".join(module.name for module in pkgutil.walk_packages(launcher.__path__, "keepstep.launcher."))
    added = _imported(f"{modules}, keepstep.run.start, keepstep.frameworks.base") - _imported("numpy.random, xxhash")
    assert {name for name in added - sys.stdlib_module_names if not name.startswith("_")} == {"keepstep"}


@pytest.mark.slow
def test_an_agent_without_a_cluster_brings_no_ray() -> None:
    """Ray reads its settings when it is imported, which is too early before those of the cluster are known."""
    assert "ray" not in _imported("workers.agent.actor")


@pytest.mark.slow
def test_a_server_brings_no_ray() -> None:
    """Ray ends a process by abort() when another cluster answers at its address: that may only ever be the driver."""
    at_start = ["api.server.serve", "orchestrator.bootstrap", "orchestrator.maintenance", "orchestrator.jobs.store.sql_store"]
    for_ray = [
        "orchestrator.cluster.connection",
        "orchestrator.cluster.processes.embedded_cluster",
        "orchestrator.cluster.existing_cluster",
    ]
    assert "ray" not in _imported(", ".join([*at_start, *for_ray]))


def test_the_command_line_brings_nothing_that_only_servers_need() -> None:
    """Each of these would hold up every command by a tenth of a second."""
    assert _imported("keepstep.cli.main") & (HEAVY | {"numpy", "fsspec", "yaml", "cryptography", "workers"}) == set()


def test_no_test_module_is_imported() -> None:
    """Put a helper that several test modules need into a module of its own, beside them."""
    imports_test = re.compile(r"^ *(?:from|import) (?:tests\b|\.).*\btest_.*", re.MULTILINE)
    assert [f"{file}: {line}" for file in Path(__file__).parent.rglob("*.py") for line in imports_test.findall(file.read_text())] == []
