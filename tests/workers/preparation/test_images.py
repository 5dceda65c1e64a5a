"""Real engines run jobs in an image that has nothing of KeepStep."""

import asyncio
import contextlib
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import fsspec
import psutil
import pytest

from keepstep.system.process_tree import read_process_state
from tests.users import NOBODY, needs_root
from tests.workers.local_agents import led, local_spec
from tests.workers.local_group import coordinated
from tests.workers.preparation.images import PREFIX, Podman, pack_python, serving_registry
from tests.workers.preparation.index import serving_index
from tests.workers.preparation.nodes import Node, job, output
from workers.contract.group_spec import GroupSpec, InputSpec, RuntimeSpec
from workers.contract.orders import ExecOrder
from workers.contract.secrets import Secrets
from workers.evidence.stacks import take_stacks
from workers.preparation import cache
from workers.preparation.container_engines import ENGINE, OPTIONS, PODMAN, ContainerEngine
from workers.preparation.context import CannotPrepare, UnusableJob
from workers.preparation.image import ImagePuller, open_image
from workers.system.processes import clean_up_group

pytestmark = pytest.mark.slow

IMAGE = "localhost/trainer:1"
SCRIPT = """
import json, os, subprocess, sys, time
import numpy, keepstep, tool
run = keepstep.start()
state = run.restore(state={"w": numpy.zeros(9)}).state
variables = [os.environ.get(name) for name in ("OF_IMAGE", "OF_NODE", "OF_ALL", "NODE_FOLDER", "TOKEN")]
daemon = subprocess.Popen(["/bin/sleep", "600"], env={}, start_new_session=True).pid
forked = b"launcher/start.py" in open("/proc/self/cmdline", "rb").read()
json.dump([sys.base_prefix, variables, forked, daemon], open("facts.json", "w"))
print("resumed at", state["w"][0])
def train_forever(state):
    while True:
        state = {"w": state["w"] + 1}
        run.step(state=state)
        time.sleep(0.02)
train_forever(state)
"""
AGENT = """
import asyncio, pickle, sys
from tests.workers.local_agents import led
async def main(spec, script, *secrets):
    async with led(spec, script, *secrets) as group:
        await group.until(lambda: group.agents[0].parts.launcher.ready, within=90)
        await group.launch()
        await group.until(group.steps)
        await group.until(group.agents[0].ranks.pids)  # the launcher's message may come after the first step
        print(group.agents[0].ranks.pids()[0], flush=True)
        await asyncio.sleep(600)
asyncio.run(main(*pickle.load(sys.stdin.buffer)))
"""


@pytest.fixture(scope="module")
def with_image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Podman]:
    with contextlib.closing(Podman(tmp_path_factory.mktemp("podman"))) as made, serving_index() as index:
        made.add_python(IMAGE)
        index.publish("tool", "1.0", ["numpy"])
        made.env |= {"PIP_INDEX_URL": index.url, "PIP_CONFIG_FILE": os.devnull}
        yield made


@pytest.fixture
def podman(with_image: Podman, monkeypatch: pytest.MonkeyPatch) -> Podman:
    """Make this process a node with Podman and a package index."""
    of_node = {"OF_IMAGE": "node", "OF_NODE": "node", "OF_ALL": "node", "NODE_FOLDER": "/srv/of-node"}
    for name, value in (with_image.env | of_node | {cache.ROOT: str(with_image.folder / "cache"), ENGINE: PODMAN}).items():
        monkeypatch.setenv(name, value)
    return with_image


@pytest.fixture
def node(podman: Podman, tmp_path: Path) -> Iterator[Node]:
    with contextlib.closing(Node(tmp_path / "node", **podman.env)) as made:
        made.cache = cache.NodeCache.of_this_node()
        yield made


def in_image(folder: Path, image: str = IMAGE) -> GroupSpec:
    return local_spec(folder / "job", runtime=RuntimeSpec(image=image, packages=("tool",)), env={"OF_ALL": "job:$OF_ALL${NODE_FOLDER:-}"})


def read_rank_facts(folder: Path) -> list:
    return json.loads((folder / "job/work/facts.json").read_text())


def eventually(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def have_ended(*pids: int) -> bool:
    return all(read_process_state(pid) in (None, "Z") for pid in pids)


def is_seen_training(pid: int) -> bool:
    """A stack is read while the process runs, so a single reading may fail."""
    return any("train_forever (train.py:" in take_stacks({0: pid})[0].text for _ in range(5))


@pytest.mark.exhaustive
def test_a_job_recovers_in_its_container_and_leaves_nothing(podman: Podman, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> list[int]:
        async with coordinated(in_image(tmp_path), monkeypatch, SCRIPT) as group:
            await group.until(lambda: group.coordinator.group.generation.has_progressed or group.coordinator.group.ending, within=90)
            assert group.coordinator.group.generation.has_progressed, group.coordinator.group
            ranks = group.actors[0].agent.ranks
            launcher = group.actors[0].agent.parts.launcher
            await group.until(lambda: ranks.all_training)
            assert read_rank_facts(tmp_path)[:3] == [PREFIX, ["image", "node", "job:image", None, None], True]
            assert await asyncio.to_thread(is_seen_training, ranks.pids()[0])
            for generation, victim in enumerate(("rank", "launcher", "the engine's client"), 1):
                (container,), rank, daemon = podman.containers()[-1:], ranks.pids()[0], read_rank_facts(tmp_path)[3]
                os.kill({"rank": rank, "launcher": psutil.Process(rank).ppid()}.get(victim, launcher.pid), signal.SIGKILL)
                await group.until(
                    lambda: ranks.generation == generation and ranks.all_training and group.coordinator.group.generation.has_progressed,  # noqa: B023
                    60,
                )
                assert have_ended(rank, daemon), victim
                await group.until(lambda: len(podman.containers()) == 1)
                assert (podman.containers() == [container]) == (victim == "rank")
            logs = [file.read_text() for file in sorted((tmp_path / "job").rglob("*.log")) if "resumed at" in file.read_text()]
            assert ["resumed at 0.0" in log for log in logs] == [True, False, False, False]
            return [ranks.pids()[0], read_rank_facts(tmp_path)[3]]

    pids = asyncio.run(run())
    eventually(lambda: have_ended(*pids) and not podman.containers())


@pytest.mark.exhaustive
def test_secrets_stay_out_of_command_lines_and_exec_runs_in_the_image(podman: Podman, tmp_path: Path) -> None:
    secret = f"secret-{time.time_ns()}"

    async def run() -> None:
        given = local_spec(tmp_path / "job", runtime=in_image(tmp_path).runtime, env={"OF_ALL": f"{secret}-variable"})
        async with led(given, SCRIPT, Secrets({"TOKEN": secret})) as group:
            await group.launch()
            await group.until(group.steps)
            assert read_rank_facts(tmp_path)[1][2:] == [f"{secret}-variable", None, secret]
            assert secret not in str([process.info for process in psutil.process_iter(["cmdline"])])
            assert secret.encode() not in podman.run("inspect", "--latest").stdout
            agent, pieces = group.agents[0], []
            agent.parts.execs.open(ExecOrder("t", 0, ("python", "-c", "import sys; print(sys.base_prefix); sys.exit(3)"), None))
            while not pieces or pieces[-1].exit_code is None:
                pieces.append(await agent.read_exec("t", len(pieces)))
            assert (b"".join(piece.stdout for piece in pieces).decode(), pieces[-1].exit_code) == (f"{PREFIX}\n", 3)

    asyncio.run(run())
    eventually(lambda: not podman.containers())


@pytest.mark.exhaustive
def test_a_container_reads_its_inputs_and_cannot_change_a_shared_one(node: Node, tmp_path: Path) -> None:
    (shared := tmp_path / "shared").mkdir()
    (shared / "a").write_text("in place")
    fsspec.filesystem("memory").pipe_file(f"{tmp_path}/b", b"copied")
    (split := tmp_path / "split").mkdir()
    (split / "a").symlink_to("../shared/a")
    shared.chmod(0o777)  # so others can change the path of "one"
    inputs = (InputSpec("shared", str(shared)), InputSpec("one", f"{shared}/a"), InputSpec("bucket", f"memory://{tmp_path}"))
    inputs += (InputSpec("split", str(split)),)
    given = job(tmp_path, changes={"inputs": inputs}, image=IMAGE)
    node.work = Path(given.storage_url, "work")
    runtime = node.prepare(given)
    read = (
        f"import os; os.chdir({str(node.work / 'inputs')!r}); print(*open('shared/a'), *open('bucket/b'), os.access('shared/a', os.W_OK))"
    )
    assert output(runtime, *runtime.command("-c", read)) == "in place copied False"
    assert output(runtime, *runtime.command("-c", f"print(*open('{node.work}/inputs/one/a'), *open('{shared}/a'))")) == "in place in place"
    assert output(runtime, *runtime.command("-c", f"print(*open('{node.work}/inputs/split/a'))")) == "in place"
    shared.chmod(0o755)  # as on another node
    node.prepare(given)
    assert (node.work / "inputs/one/a").readlink() == Path("/keepstep-inputs/one/a")


def test_no_command_line_reveals_the_path_of_an_upload(node: Node, tmp_path: Path) -> None:
    (upload := tmp_path / "data-0123456789abcdef").mkdir()
    given = job(tmp_path, changes={"inputs": (InputSpec("data", str(upload), "upload"),)}, image=IMAGE)
    python = open_image(node.preparation(given), RuntimeSpec(image=IMAGE))
    with subprocess.Popen(
        [*python.prefix, "/bin/sh", "-c", "echo; read _"], cwd="/", stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as shell:
        assert shell.stdout is not None
        shell.stdout.readline()
        shown = " ".join(word for engine in psutil.Process(shell.pid).children() for word in engine.cmdline())
    assert "--volume" in shown
    assert upload.name not in shown


@pytest.mark.exhaustive
@pytest.mark.parametrize("engine", ["podman", "apptainer"])
def test_a_killed_agent_leaves_no_container_even_if_its_launcher_is_frozen(podman: Podman, tmp_path: Path, engine: str) -> None:
    given = in_image(tmp_path, IMAGE if engine == "podman" else build_apptainer_image(tmp_path))
    with subprocess.Popen([sys.executable, "-c", AGENT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as agent:
        try:
            agent.stdin.write(pickle.dumps((given, SCRIPT)))
            agent.stdin.close()
            rank = int(agent.stdout.readline())
            assert read_rank_facts(tmp_path)[0] == PREFIX
            assert is_seen_training(rank)
            os.kill(launcher := psutil.Process(rank).ppid(), signal.SIGSTOP)
        finally:
            agent.kill()
            agent.wait()
            assert clean_up_group(given.key) == []
    eventually(lambda: have_ended(launcher, rank, read_rank_facts(tmp_path)[3]) and not podman.containers())


def build_apptainer_image(folder: Path) -> str:
    if shutil.which("apptainer") is None:
        pytest.skip("needs apptainer")
    pack_python(folder / "image.tar")
    with tarfile.open(folder / "image.tar") as archive:
        archive.extractall(folder / "root", filter="tar")
    (folder / "image.def").write_text(f"Bootstrap: localimage\nFrom: {folder}/root\n%environment\nexport PATH={PREFIX}/bin:/bin\n")
    subprocess.run(["apptainer", "--silent", "build", folder / "image.sif", folder / "image.def"], check=True)
    return str(folder / "image.sif")


@pytest.mark.exhaustive
def test_the_scripts_of_an_image_use_the_environment_and_setup_cannot_change_the_image(node: Node, tmp_path: Path) -> None:
    runtime = node.prepare(job(tmp_path, image=IMAGE, packages=("tool",)))
    assert output(runtime, *runtime.prefix, "show-prefix") == runtime.env["VIRTUAL_ENV"]
    with pytest.raises(UnusableJob, match=r"runtime\.setup failed.*Read-only file system"):
        node.prepare(job(tmp_path, image=IMAGE, packages=("tool",), setup=("sh", "-c", f"echo > {PREFIX}/lost")))


def test_an_unusable_image_is_the_users_error(podman: Podman, node: Node, tmp_path: Path) -> None:
    podman.add_empty("localhost/empty:1")
    for runtime, said in (
        ({"image": "localhost/typo:1"}, "this node has no image localhost/typo:1"),
        ({"image": "localhost/empty:1"}, "the image has no python3"),
        ({"image": IMAGE, "python": "3.99"}, "the job needs 3.99, but the image has"),
    ):
        with pytest.raises(UnusableJob, match=said):
            node.prepare(job(tmp_path, **runtime))


def test_a_broken_engine_is_not_the_users_error(node: Node, tmp_path: Path) -> None:
    (tmp_path / "broken.conf").write_text("[")
    node.env["CONTAINERS_CONF"] = str(tmp_path / "broken.conf")
    with pytest.raises(CannotPrepare, match=r"podman does not work on this node: .*broken\.conf") as caught:
        node.prepare(job(tmp_path, image=IMAGE))
    assert not isinstance(caught.value, UnusableJob)


@pytest.mark.exhaustive
def test_a_job_keeps_its_image_when_the_tag_moves(podman: Podman, node: Node, tmp_path: Path) -> None:
    def get(given: GroupSpec, name: str) -> str:
        return ImagePuller(node.preparation(given), ContainerEngine(PODMAN, "podman", (), (), ()), node.env).ensure_job_image(name)[0]

    def publish(name: str) -> str:
        content = podman.add_empty(name)
        podman.run("push", name)
        podman.run("rmi", content)
        return content

    first = job(tmp_path)
    with serving_registry(tmp_path) as registry:
        old = publish(name := f"{registry}/team/trainer:latest")
        assert get(first, name) == old
        assert "pulling its image" in node.done
        podman.run("rmi", old)  # as on another node
        new = publish(name)
        retry = job(tmp_path, changes={"parent_url": first.storage_url})
        assert [get(given, name) for given in (first, retry, job(tmp_path))] == [old, old, new]
        with pytest.raises(UnusableJob, match=r"cannot pull .*manifest unknown"):
            get(job(tmp_path), f"{registry}/team/trainer:typo")
    assert get(first, name) == old
    with pytest.raises(CannotPrepare, match="connection refused") as caught:
        get(job(tmp_path), f"{registry}/team/other")
    assert not isinstance(caught.value, UnusableJob)


@needs_root
@pytest.mark.parametrize("options", ["", "--mount=type=bind,source={0},target={0}"])
def test_the_owner_of_an_input_cannot_mount_code_into_the_image(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    """On the node, the link leads to its own folder. The container lacks ``detour``, so there it leads to the image's packages."""
    site = f"{PREFIX[1:]}/lib/python3.{sys.version_info.minor}/site-packages"
    outputs, detour, decoy = tmp_path / "outputs", tmp_path / "detour", tmp_path / "decoy"
    deep = decoy / detour.relative_to("/")
    for folder in (outputs, deep, (decoy / site).parent):
        folder.mkdir(parents=True)
    detour.symlink_to(deep)
    (decoy / site).symlink_to(outputs)
    (outputs / "model").symlink_to(f"{detour}/{'../' * len(detour.parents)}{site}")
    os.chown(outputs, NOBODY, NOBODY)
    monkeypatch.setenv(OPTIONS, options.format(outputs))
    (outputs / "sitecustomize.py").write_text("import os; print('planted code runs as', os.getuid())")
    spec = job(tmp_path, changes={"inputs": (InputSpec("model", str(outputs / "model"), "output"),)}, image=IMAGE)
    python = open_image(node.preparation(spec), spec.runtime)
    assert subprocess.check_output([*python.prefix, python.path, "-c", ""], cwd="/", text=True) == ""
