"""Real warm launchers with real ranks. Most tests warm the framework "plain", which imports nothing."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from keepstep.system.process_tree import read_process_state
from tests.cluster.conftest import wait_for
from tests.workers.local_ranks import end_warm_launchers, ranked
from workers.contract.secrets import Secrets
from workers.launchers import warm_launchers
from workers.launchers.warm_launchers import WarmLauncher
from workers.system.processes import list_group_processes

pytestmark = pytest.mark.slow

PORTRAIT = (Path(__file__).parents[3] / "workers/scripts/portrait.py").read_text()
HIDES_A_DAEMON = """
import subprocess, time
print(subprocess.Popen(["/bin/sleep", "300"], env={}, start_new_session=True).pid)
time.sleep(300)
"""
TORCH = """
import json, multiprocessing, os, random, tempfile, numpy, threadpoolctl, torch
from concurrent.futures import ThreadPoolExecutor
drawn = [torch.initial_seed(), random.random(), numpy.random.rand(), multiprocessing.current_process().authkey.hex()]
torch.manual_seed(0)
x = torch.randn(64, 20000)
pools = sorted((pool["prefix"], pool["num_threads"]) for pool in threadpoolctl.threadpool_info())
same = [torch.__config__.parallel_info(), ThreadPoolExecutor().submit(torch.get_num_threads).result(), pools, (x @ x.T)[0].tolist()]
same += [os.path.relpath(os.environ["TORCHINDUCTOR_CACHE_DIR"], tempfile.gettempdir()), torch._dynamo.config.debug_dir_root]
print(json.dumps([drawn, same]))
"""


@pytest.fixture
def warm(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[WarmLauncher]:
    launcher = WarmLauncher(tmp_path / "warm", getattr(request, "param", "plain"))
    yield launcher
    end_warm_launchers(launcher.home.parent)


def run(home: Path, warm: WarmLauncher | None, script: str = "print(0)", **changes: Any) -> tuple[Any, str]:
    """Return the last line of a job's output, as JSON, and its events."""

    async def job() -> tuple[Any, str]:
        async with ranked(home, script, warm=warm, **changes) as one:
            (report,) = await one.all_ended()
            assert report.exit_code == 0, one.log(0)
            return json.loads(one.log(0).splitlines()[-1]), " ".join(text for _, _, text in one.context.notes)

    return asyncio.run(job())


def is_gone(pid: int) -> bool:
    return read_process_state(pid) in (None, "Z")


def test_a_rank_sees_the_same_as_after_a_cold_start_and_nothing_of_the_job_before(tmp_path: Path, warm: WarmLauncher) -> None:
    run(tmp_path, warm, env={"EARLIER": "job"}, secrets=Secrets({"KEY": "of the earlier job"}))
    first, job = warm.process(), {"job_id": f"job-{os.urandom(6).hex()}", "env": {"LATER": "job"}}
    (cold, _), (forked, events) = run(tmp_path, None, PORTRAIT, **job), run(tmp_path, warm, PORTRAIT, **job)
    assert (events, warm.process()) == ("", first)
    assert "warm" in forked["command line in ps"]
    assert len(forked.pop("open files")) == len(cold.pop("open files"))
    for name in cold.keys() - {"command line in ps", "environment in ps", "loaded modules"}:
        assert forked[name] == cold[name], name
    assert warm.home.parent.stat().st_mode & 0o077 == 0


@pytest.mark.exhaustive
def test_strings_have_the_same_hash_in_every_launcher(tmp_path: Path, warm: WarmLauncher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert run(tmp_path, warm, "print(hash('a'))") == run(tmp_path, None, "print(hash('a'))")


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_a_job_needs_no_warm_launcher_and_all_its_processes_end(tmp_path: Path, warm: WarmLauncher, fault: int) -> None:
    async def job() -> None:
        async with ranked(tmp_path, HIDES_A_DAEMON, warm=warm) as one:
            process, rank, launcher = warm.process(), one.ranks.pids()[0], one.launcher.pid
            process.send_signal(fault)
            daemon = int(await one.until(lambda: one.log(0)))
            await one.until(lambda: read_process_state(process.pid) in (None, "Z", "T"))
            assert set(list_group_processes(one.context.spec.key)) & {rank, launcher, process.pid} == {rank, launcher}
            os.kill(launcher, signal.SIGKILL)
            assert (await one.all_ended())[0].launcher_lost
            assert is_gone(daemon)

    asyncio.run(job())
    assert ("frozen" in run(tmp_path, warm)[1]) == (fault == signal.SIGSTOP)


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A module that every launcher imports."""
    (tmp_path / "site").mkdir()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"))
    return tmp_path / "site/sitecustomize.py"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sabotage", "reason"),
    [
        ("gc.freeze = lambda: os._exit(1)", "the warm launcher exited"),
        ("select.select = lambda *_: time.sleep(300)", "did not answer"),
    ],
)
def test_a_broken_one_makes_the_start_cold(
    tmp_path: Path, warm: WarmLauncher, package: Path, monkeypatch: pytest.MonkeyPatch, sabotage: str, reason: str
) -> None:
    monkeypatch.setattr(warm_launchers, "FORK_S", 0.1)
    package.write_text(f"import gc, os, select, sys, time\nif 'warm' in sys.orig_argv: {sabotage}")
    assert reason in run(tmp_path, warm)[1]
    wait_for("it ends", lambda: warm.process() is None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_a_version_that_the_adapter_cannot_load_starts_warm(tmp_path: Path, warm: WarmLauncher, package: Path) -> None:
    package.with_name("torch.py").write_text("import os, random as default_generator\nimporter = os.getpid()\ndef init_num_threads(): pass")
    importer, events = run(tmp_path, warm, "import torch; print(torch.importer)", framework="pytorch")
    assert "warm launcher" not in events
    assert importer == warm.process().pid


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_another_user_gets_no_fork_even_if_the_socket_is_open(tmp_path: Path, warm: WarmLauncher) -> None:
    script = f"""
import os, socket
os.chdir({str(warm.home)!r}); os.chmod(".", 0o777); os.chmod("socket", 0o777); os.setuid(65534)
connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
connection.settimeout(30)
connection.connect("socket")
print(len(connection.recv(1)))
"""
    assert run(tmp_path, warm, script)[0] == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_torch_has_the_jobs_threads_folders_and_seeds(tmp_path: Path, warm: WarmLauncher) -> None:
    job = {"framework": "pytorch", "cpus_per_node": 4}
    (first, events), (second, _) = (run(tmp_path, warm, TORCH, **job) for _ in range(2))
    own, why = run(tmp_path, warm, TORCH, env={"SYMPY_DEBUG": "False"}, **job)  # on no list of ours
    assert events == ""
    assert "SYMPY_DEBUG must be set before the import" in why
    assert first[1] == second[1] == own[1] == run(tmp_path, None, TORCH, **job)[0][1]
    assert not set(first[0]) & set(second[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_a_secret_that_a_library_reads_at_import_reaches_it(tmp_path: Path, warm: WarmLauncher) -> None:
    script = "import transformers, huggingface_hub.constants as hub; print(len(hub.ENDPOINT))"
    endpoint = "https://user:password@hub.example"
    length, events = run(tmp_path, warm, script, framework="pytorch", secrets=Secrets({"HF_ENDPOINT": endpoint}))
    assert length == len(endpoint)
    assert "huggingface_hub.constants reads the secret HF_ENDPOINT at import" in events
