"""Real warm launchers with real ranks. Most tests warm the framework "plain", which imports nothing."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from keepstep.frameworks.registry import WARMABLE
from keepstep.launcher.warm.warm_launcher import OUTDATED
from keepstep.system.process_tree import read_process_state
from tests.cluster.conftest import wait_for
from tests.workers.local_ranks import end_warm_launchers, ranked
from workers.contract.health import Usage
from workers.contract.secrets import Secrets
from workers.health.monitor import WarmLauncherManager
from workers.launchers import warm_inventory, warm_launchers
from workers.launchers.warm_inventory import trim_launchers
from workers.launchers.warm_launchers import WarmLauncher
from workers.system.processes import list_group_processes

pytestmark = pytest.mark.slow

PORTRAIT = (Path(__file__).parents[3] / "workers/scripts/portrait.py").read_text()
HIDES_A_DAEMON = """
import subprocess, time
print(subprocess.Popen(["/bin/sleep", "300"], env={}, start_new_session=True).pid)
time.sleep(300)
"""
DRAWS = {
    "pytorch": "import torch; print(torch.rand(1).tolist())",
    "tensorflow": "import keras, tensorflow as tf; print([float(tf.random.uniform(())), float(keras.random.uniform(()))])",
    "jax": "import jax, numpy; print([float(jax.numpy.sin(numpy.random.rand()))])",
}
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
@pytest.mark.parametrize("change", [lambda file: file.write_text("NEW = 1"), lambda file: file.with_name("new-1.dist-info").mkdir()])
def test_changed_packages_end_it(tmp_path: Path, warm: WarmLauncher, package: Path, change: Callable[[Path], None]) -> None:
    package.touch()
    assert run(tmp_path, warm)[1] == ""
    change(package)
    assert OUTDATED in run(tmp_path, warm)[1]
    wait_for("it ends", lambda: warm.process() is None)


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


@pytest.mark.exhaustive
def test_it_ends_with_its_last_node(tmp_path: Path, warm: WarmLauncher) -> None:
    with psutil.Popen(["cat"], stdin=subprocess.PIPE) as raylet, pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "getppid", lambda: raylet.pid)
        run(tmp_path, warm)
        process = warm.process()
    wait_for("it ends", lambda: is_gone(process.pid))
    assert not warm.home.exists()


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
@pytest.mark.parametrize("warm", WARMABLE, indirect=True)
def test_a_monitor_warms_each_framework_for_a_gpu_job(tmp_path: Path, warm: WarmLauncher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("workers.health.monitor.SHM", tmp_path)
    name, idle = warm.home.name, Usage(cpu_percent=1, memory_percent=10)
    monitor = WarmLauncherManager(warm.home.parent, [name])
    (shown,) = wait_for("it is ready", lambda: monitor.tend(idle) or [one for one in monitor.latest if one.ready], 200)
    assert shown.memory_mb > 50
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,3")
    (first, events), (second, _) = (run(tmp_path, warm, DRAWS[name], framework=name, cpus_per_node=8) for _ in range(2))
    assert events == ""
    assert not set(first) & set(second)
    WarmLauncherManager(warm.home.parent, []).tend(idle)
    wait_for("it ends when it is turned off", lambda: warm.process() is None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_a_secret_that_a_library_reads_at_import_reaches_it(tmp_path: Path, warm: WarmLauncher) -> None:
    script = "import transformers, huggingface_hub.constants as hub; print(len(hub.ENDPOINT))"
    endpoint = "https://user:password@hub.example"
    length, events = run(tmp_path, warm, script, framework="pytorch", secrets=Secrets({"HF_ENDPOINT": endpoint}))
    assert length == len(endpoint)
    assert "huggingface_hub.constants reads the secret HF_ENDPOINT at import" in events


LIBRARY = """
import os, pathlib, sys, tempfile
importer, setting, verbose = os.getpid(), os.getenv("SETTING"), "--verbose" in sys.argv
paths = [os.path.abspath("a"), {"b": os.path.abspath("b")}, pathlib.Path.cwd() / "c"]
scratch, url = tempfile.mkdtemp(), f"sqlite:///{os.getcwd()}/runs.db"
os.environ["EXPORTED"] = os.getcwd()
class Config: out = os.path.abspath("out")
def read_out(): return Config.out
for _ in range(100): read_out()  # so that Python caches it
"""
USES_LIBRARY = """
import json, os, peft, tempfile
here, rate = os.getcwd(), os.getenv("LR")
assert [peft.paths[0], peft.paths[1]["b"], str(peft.paths[2])] == [f"{here}/{name}" for name in "abc"]
assert (peft.url, peft.read_out()) == (f"sqlite:///{here}/runs.db", f"{here}/out")
assert os.path.isdir(peft.scratch) and peft.scratch.startswith(tempfile.gettempdir())
assert (os.environ["EXPORTED"], peft.setting) == (here, os.getenv("SETTING"))
print(json.dumps([peft.importer, "first-value" in f"{os.environ} {open('/proc/self/environ').read()}"]))
"""
FIRST_ENV = {"SETTING": "1", "LR": "first-value"}


@pytest.fixture
def library(tmp_path: Path, package: Path) -> Path:
    """The source of a tiny peft, on top of a tiny torch."""
    (folder := tmp_path / "libraries").mkdir()  # on PYTHONPATH, it would count as the script's own
    torch = f"import sys, random as default_generator\nsys.path.insert(0, {str(folder)!r})\ndef init_num_threads(): pass"
    package.with_name("torch.py").write_text(torch)
    (folder / "trl.py").touch()
    (folder / "peft.py").write_text(LIBRARY)
    return folder / "peft.py"


def run_member(home: Path, warm: WarmLauncher, script: str = USES_LIBRARY, file: str = "notes.txt", **changes: Any) -> tuple[int, bool]:
    """Run a job in a new folder. Return the pid that has imported its library, and whether it sees the first job's variable."""
    (home := home / os.urandom(4).hex()).joinpath("work", file).parent.mkdir(parents=True)
    (home / "work" / file).touch()
    return tuple(run(home, warm, script, **{"framework": "pytorch", "project": "vision", "env": FIRST_ENV} | changes)[0])


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
@pytest.mark.parametrize("early", [{}, {"PYTHONPATH": "$PWD/src:$PYTHONPATH"}], ids=["fork of the base", "new interpreter"])
def test_the_next_member_of_a_sweep_imports_nothing(tmp_path: Path, warm: WarmLauncher, library: Path, early: dict[str, str]) -> None:
    library.write_text(f"{LIBRARY}open({str(tmp_path / 'imports')!r}, 'a').write('.')")
    importer, sees_first = run_member(tmp_path, warm, env=FIRST_ENV | early)
    later = run_member(tmp_path, warm, env=FIRST_ENV | early | {"LR": "2"}, command=("python", "case.py", "--lr=2"))
    assert (sees_first, later, (tmp_path / "imports").read_text()) == (True, (importer, False), ".")
    assert ("peft",) in [one.libraries for one in trim_launchers(warm.home.parent)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_a_job_that_could_notice_gets_its_own_import(
    tmp_path: Path, warm: WarmLauncher, library: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    first = run_member(tmp_path, warm, gpus_per_node=1)
    for changes in (
        {"project": "speech"},
        {"env": FIRST_ENV | {"SETTING": "2"}},
        {"env": FIRST_ENV | {"READ_IN_NATIVE_CODE": "1"}},
        {"command": ("python", "case.py", "--verbose")},
        {"script": f"import trl{USES_LIBRARY}"},
        {"secrets": Secrets({"KEY": "hunter2"})},
        {"file": ".env"},
        {"cpus_per_node": 7},
    ):
        assert run_member(tmp_path, warm, gpus_per_node=1, **changes) != first, changes
    assert run_member(tmp_path, warm, gpus_per_node=1) == first
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert (other_gpu := run_member(tmp_path, warm, gpus_per_node=1)) != first
    library.write_text(f"{LIBRARY}# upgraded")
    assert run_member(tmp_path, warm, gpus_per_node=1) != other_gpu


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_a_job_may_name_the_folder_of_the_job_before(tmp_path: Path, warm: WarmLauncher, library: Path) -> None:
    script = "import json, os, peft; print(json.dumps([peft.setting, os.environ['SETTING']]))"
    cache, _ = run_member(tmp_path, warm, script, env={"SETTING": "$PWD/cache"})
    assert run_member(tmp_path, warm, script, env={"SETTING": cache}) == (cache, cache)


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
def test_imports_that_fit_no_later_job_do_not_pile_up(
    tmp_path: Path, warm: WarmLauncher, library: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(warm_launchers, "MAX_FAMILY_SIZE", 2)
    importers = [run_member(tmp_path, warm, env={"SETTING": setting})[0] for setting in "123"]
    assert [is_gone(pid) for pid in importers] == [True, False, False]


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
@pytest.mark.parametrize(
    "kept",
    ["(os.getcwd(),)", "dict(os.environ)", "sys.argv", "sys.argv[1:]", "open('log', 'w')", "sys.path.append('') or __import__('own')"],
)
def test_a_library_that_keeps_part_of_a_job_serves_no_other(tmp_path: Path, warm: WarmLauncher, library: Path, kept: str) -> None:
    library.write_text(f"{LIBRARY}kept = {kept}")
    jobs = [{"env": {"LR": rate}, "command": ("python", "case.py", rate), "file": "own.py"} for rate in "12"]
    assert run_member(tmp_path, warm, **jobs[0]) != run_member(tmp_path, warm, **jobs[1])


@pytest.mark.exhaustive
@pytest.mark.parametrize("warm", ["pytorch"], indirect=True)
@pytest.mark.parametrize(
    ("found", "first", "later"),
    [
        ("os.popen('echo $MODE').read()", {"env": {"MODE": "fast"}}, {"env": {"MODE": "exact"}}),
        ("os.path.abspath(os.environ['OUT'])", {"env": {"OUT": "../out"}}, {}),
        ("os.listdir(os.environ['CONF'])", {"env": {"CONF": "conf"}, "file": "conf/a.json"}, {"file": "conf/b.json"}),
        ("bool(importlib.util.find_spec('extra'))", {"env": {"PYTHONPATH": "$PWD/src:$PYTHONPATH"}}, {"file": "src/extra.py"}),
        ("(kept := dict(os.environ))['KEEPSTEP_JOB_ID']", {}, {}),
    ],
    ids=["subprocess", "path above", "settings folder", "optional module", "copy of the variables"],
)
def test_a_library_finds_what_belongs_to_this_job(
    tmp_path: Path, warm: WarmLauncher, library: Path, found: str, first: dict[str, Any], later: dict[str, Any]
) -> None:
    library.write_text(f"import importlib.util, os\ncode = {found!r}\nfound = eval(code)")
    script = "import importlib.util, json, os, peft; print(json.dumps([peft.found, eval(peft.code)]))"
    for job in (first, first | later):
        at_import, now = run_member(tmp_path, warm, script, **job)
        assert at_import == now


@pytest.mark.exhaustive
def test_its_folder_goes_after_its_last_fork(tmp_path: Path, warm: WarmLauncher, monkeypatch: pytest.MonkeyPatch) -> None:
    async def job() -> None:
        async with ranked(tmp_path, "", warm=warm) as one:
            monkeypatch.setattr(warm_inventory, "KEEP_FOLDER_S", 0)
            warm.process().kill()
            await one.until(lambda: warm.process() is None)
            trim_launchers(warm.home.parent)
            assert warm.home.exists()

    asyncio.run(job())
    wait_for("it is removed", lambda: not trim_launchers(warm.home.parent) and not warm.home.exists())
