"""Takes the place of a torchrun, `accelerate launch` or `deepspeed` in the job's shell script.

Each rank runs the command, and so its own copy of the tool. What that copy does depends on the
processes that it asks for:
- As many as the job has ranks: it runs only the process of its own rank.
- Another number, and it is the only rank of its node: it starts them all, as it does without
  KeepStep. They get no snapshots.
- Otherwise it fails, because several copies of one training would overwrite each other's files.

As under the real tool, a node's processes start after the lines before it, all get the same
arguments, and the lines after it wait for all of them. So each launch has two barriers for the
ranks of a node. One shell per node would not do: we cannot know whether a script has such a tool.

*Our store* is the key-value store that KeepStep runs on the job's MASTER_PORT, where the ranks
meet. ``_USES_OUR_STORE`` is the variable that makes PyTorch connect to it instead of opening one.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from keepstep.common.arguments import stable_words
from keepstep.frameworks.gpu_presence import read_gpu_assignment
from keepstep.launcher.command.command_line import BadCommand, LaunchCommand, parse_launch
from keepstep.patches.launching import ACCELERATE_LAUNCH, DEEPSPEED_LAUNCH, OWN_STORE, TORCHRUN
from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.notes import leave_note
from keepstep.protocol.rank_config import (
    LAUNCH_VARIABLE,
    TORCHRUN_VARIABLE,
    RankConfig,
    read_environment,
)
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.status_page import StatusPage
from keepstep.run.claim import refuse_launcher
from keepstep.system.process_tree import read_process_state

if TYPE_CHECKING:
    from argparse import Namespace
    from types import ModuleType

    from torch.distributed import Store
    from torch.distributed.launcher.api import LaunchConfig


_USES_OUR_STORE = "TORCHELASTIC_USE_AGENT_STORE"
_NO_LOG_FILES = (
    "keepstep: KeepStep takes the place of torchrun, so --redirects, "
    "--tee and --log-dir have no effect. Use `keepstep logs`"
)
_LOG_OPTION = re.compile(r"--(redirects|tee|log.dir)\b|-[rt]")
_SAME_FAILURE_S = 5  # torchrun itself sends SIGKILL 30 s after the first failure


def hook_torchrun(api: ModuleType) -> None:
    """Hook the function with which torchrun starts its processes.

    On GPUs, `accelerate launch` ends up here too.
    """
    if TORCHRUN_VARIABLE in os.environ:
        TORCHRUN.check(api=api)
        TORCHRUN.wrap(api, launch_agent=partial(_launch_agent, api))


def hook_accelerate(launch: ModuleType) -> None:
    if TORCHRUN_VARIABLE in os.environ:
        ACCELERATE_LAUNCH.check(launch=launch)
        ACCELERATE_LAUNCH.wrap(launch, simple_launcher=partial(_launch_one_process, launch))


def hook_deepspeed(runner: ModuleType) -> None:
    if TORCHRUN_VARIABLE in os.environ:
        DEEPSPEED_LAUNCH.check(runner=runner)
        DEEPSPEED_LAUNCH.wrap(runner, main=_launch_deepspeed)


def hook_rendezvous(rendezvous: ModuleType) -> None:
    if TORCHRUN_VARIABLE in os.environ:
        OWN_STORE.check(rendezvous=rendezvous)
        OWN_STORE.wrap(rendezvous, _create_c10d_store=partial(_create_store, _job_variables()))


def _job_variables() -> dict[str, str]:
    """Return torchrun's variables for this rank.

    The script may have changed those in the environment.
    """
    variables: dict[str, str] = json.loads(os.environ[TORCHRUN_VARIABLE])
    return variables


def _launch_variables() -> dict[str, str]:
    """Return the environment of a launched process.

    A single rank may run several tools at once, so each needs a port of its own.
    """
    job = _job_variables()
    if job["WORLD_SIZE"] == "1" and _USES_OUR_STORE not in job:
        job["MASTER_PORT"] = _find_free_port()
    return os.environ | job


def _find_free_port() -> str:
    with socket.create_server(("localhost", 0)) as listener:
        return str(listener.getsockname()[1])


def _check_size(launch: LaunchCommand) -> None:
    """Raise BadCommand unless the tool asks for the job's ranks.

    After the job has shrunk, its full size counts too.
    """
    config = read_environment()
    assignment = read_gpu_assignment()
    per_node = config.position.local_world_size
    gpus = assignment.gpus if assignment else 0
    try:
        launch.check(config.position.world_size // per_node, per_node, gpus)
    except BadCommand:
        launch.check(config.full_world_size // per_node, per_node, gpus)


def _match_ranks(parse: Callable[[], LaunchCommand | None]) -> LaunchCommand | None:
    """Return the launch if it asks for the job's ranks, or None if the tool may run as it is.

    Raises NestedLauncher.
    """
    try:
        launch = parse()
        assert launch is not None
        _check_size(launch)
    except BadCommand as problem:
        # Return, and let the caller run the tool. Inside this ``except``, the tool's own errors
        # would show ``problem`` as their cause.
        _require_single_rank(problem)
        return None
    return launch


def _require_single_rank(problem: BadCommand) -> None:
    """Refuse the tool because of ``problem``, unless this rank is the only one on its node."""
    config = read_environment()
    if config.position.local_world_size > 1:
        refuse_launcher(
            config,
            f"{problem}. Or set resources.processes_per_node to 1: then the tool runs as it is, "
            "without snapshots",
        )


def _launch_agent(
    api: ModuleType,
    original: Callable[..., Any],
    config: LaunchConfig,
    entrypoint: Any,
    args: list[Any],
    **options: Any,
) -> Any:
    """Stand in for torchrun's ``launch_agent``, and return the results by rank, as it does.

    If torchrun asks for the job's ranks, run only the process of this rank.
    """
    nodes = (
        config.max_nodes
        if config.min_nodes == config.max_nodes
        else f"{config.min_nodes}:{config.max_nodes}"
    )
    asked = LaunchCommand(
        "torchrun", [], {"nnodes": str(nodes), "nproc_per_node": str(config.nproc_per_node)}, []
    )
    # None means that torchrun asks for other ranks than the job's, and may start them itself.
    if _match_ranks(lambda: asked) is None:
        return _launch_all(api, config, partial(original, config, entrypoint, args, **options))
    rank = read_environment().position.rank
    # torchrun keeps these options private, so look at its command line.
    if rank == 0 and any(map(_LOG_OPTION.match, sys.argv[: len(sys.argv) - len(args)])):
        print(_NO_LOG_FILES, file=sys.stderr, flush=True)
    # ``elastic_launch`` may pass a function instead of a program. Call it in this process.
    if callable(entrypoint):
        os.environ.update(_launch_variables())
        with exclusive_launch():
            return {rank: entrypoint(*args)}
    run_rank_process([entrypoint, *map(str, args)], _launch_variables())
    return {rank: None}


def _launch_all(api: ModuleType, config: LaunchConfig, launch: Callable[[], Any]) -> Any:
    """Let torchrun start its own processes, by calling ``launch``.

    If one of the first to fail got SIGKILL, kill the whole rank too. Otherwise torchrun would turn
    the kill into an ordinary error, and KeepStep would blame the script.
    """
    job = _job_variables()
    host, _, port = config.rdzv_endpoint.rpartition(":")
    # Our store listens on the job's port, so torchrun's rendezvous needs another one.
    if _USES_OUR_STORE in job and port == job["MASTER_PORT"] and config.max_nodes == 1:
        config.rdzv_endpoint = f"{host}:{_find_free_port()}"
    # KeepStep must do the restarts, because only then does a trainer look for its checkpoints.
    config.max_restarts = 0
    try:
        return launch()
    except api.ChildFailedError as error:
        failures = error.failures.values()
        # torchrun kills the survivors much later, and those kills do not count.
        same_failure_until = min(failure.timestamp for failure in failures) + _SAME_FAILURE_S
        if any(
            failure.exitcode == -signal.SIGKILL and failure.timestamp <= same_failure_until
            for failure in failures
        ):
            kill_rank()
        raise


def _launch_one_process(
    launch: ModuleType, original: Callable[[Any], None], args: Namespace
) -> None:
    """Stand in for accelerate's ``simple_launcher``, which it uses without GPUs or with one.

    Its variables would make each rank train alone. So with several ranks, we put the job's back.
    """
    if getattr(args, "mpirun_hostfile", None):
        _require_single_rank(
            BadCommand("accelerate launch would start mpirun in each rank; remove mpirun_hostfile")
        )
        original(args)
        return
    command, env = launch.prepare_simple_launcher_cmd_env(args)
    if read_environment().position.world_size > 1:
        env |= _job_variables()
        # KeepStep sets this variable in a job without GPUs, where the ranks need it to train
        # together. So our value wins over the tool's.
        if "ACCELERATE_USE_CPU" in os.environ:
            env["ACCELERATE_USE_CPU"] = os.environ["ACCELERATE_USE_CPU"]
        env.pop("KMP_AFFINITY", None)  # it would bind all ranks to the same cores
    run_rank_process(command, env)


def _launch_deepspeed(original: Callable[[Any], None], args: list[str] | None = None) -> None:
    """Stand in for the `deepspeed` command. If it asks for the job's ranks, run only this one."""
    launch = _match_ranks(
        partial(parse_launch, "pytorch", ["deepspeed", *(sys.argv[1:] if args is None else args)])
    )
    if launch is None:
        original(args)
        return
    # ``run_rank_process`` fills in the placeholder. Unless the tool has --no_python, ``program`` is
    # a plain "python", which we replace with this interpreter.
    program, *arguments = launch.command("${local_rank}")
    run_rank_process(
        [program if "no_python" in launch.options else sys.executable, *arguments],
        _launch_variables(),
    )


def _create_store(
    job: dict[str, str],
    original: Callable[..., Store],
    hostname: str,
    port: int,
    *args: Any,
    **options: Any,
) -> Store:
    """Wrap PyTorch's function that connects to the store at a port, or opens it.

    ``job`` has torchrun's variables as KeepStep set them for this rank. Two cases need help: the
    script has chosen its own port, or a second launch tool of the command meets in our store.
    """
    from torch.distributed import PrefixStore

    is_our_port = str(port) == job["MASTER_PORT"]
    # The script has chosen the port, as it does for mp.spawn, so no store listens there yet. Hide
    # our variable, so that PyTorch opens one. A real torchrun has another run id and its own store.
    if (
        not is_our_port
        and os.environ.get("TORCHELASTIC_RUN_ID") == job["TORCHELASTIC_RUN_ID"]
        and _USES_OUR_STORE in os.environ
    ):
        old_value = os.environ.pop(_USES_OUR_STORE)
        try:
            return original(hostname, port, *args, **options)
        finally:
            os.environ[_USES_OUR_STORE] = old_value
    store = original(hostname, port, *args, **options)
    launch_number = os.environ.get(LAUNCH_VARIABLE, "0")
    if is_our_port and launch_number != "0":
        # Our store still has the addresses of earlier launches, so use other keys.
        return PrefixStore(f"launch-{launch_number}", store)
    return store


POLL_S = 0.02
_OTHER_ARGUMENTS = (
    "The ranks of a node gave their launch tools different commands, "
    "but all run that of the first rank. "
    "If each should do other work, start it with python instead, "
    "or set resources.processes_per_node to 1"
)
_SECOND_TOOL = (
    "the command runs two launch tools at the same time, but each one needs all ranks of the job. "
    "Run them one after the other, or as separate jobs"
)
_EACH_RANK = (
    "keepstep: Each rank runs the job's whole command, "
    "and its launch tool starts only that rank's process. "
    'To run another line once per node, write: if [ "$LOCAL_RANK" = 0 ]; then ...; fi'
)


@dataclass(frozen=True)
class _BarrierArrival:
    """The newest barrier that a rank has reached. Each launch has two."""

    generation: int
    barriers: int
    command: list[str]


@contextlib.contextmanager
def exclusive_launch() -> Iterator[None]:
    """Lock out other launch tools of this rank. Raises NestedLauncher if one is running.

    A rank's nth launch waits for the nth launch of the other ranks. Two concurrent launches in one
    rank would have no defined order. A job with a single rank waits for no other, so needs no lock.
    """
    import fcntl  # Windows lacks it, and only jobs get here

    config = read_environment()
    if config.position.world_size == 1:
        yield
        return
    # A launched process may run a tool itself. That one needs another lock than the outer launch,
    # which still holds its own.
    outer_launch = os.environ.get(LAUNCH_VARIABLE, "none")
    path = _node_files(config).launch_lock(
        config.position.rank, config.position.generation, outer_launch
    )
    with open(path, "a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            refuse_launcher(config, _SECOND_TOOL)
        try:
            yield
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # a fork may still have the file open


@exclusive_launch()
def run_rank_process(command: list[str], env: Mapping[str, str]) -> None:
    """Run the command, with torchrun's macro ``${local_rank}`` filled in.

    Raises SystemExit if it fails, and NestedLauncher.
    """
    config = read_environment()
    if config.position.rank == 0 and config.position.local_world_size > 1:
        print(_EACH_RANK, file=sys.stderr, flush=True)
    # This count is equal on all ranks, and tells the launch from earlier ones. The process gets it,
    # so that it uses other keys in the job's store.
    earlier_barriers = _read_arrival(config, config.position.rank).barriers
    requested_command = command
    # Wait at the first barrier, and take the first rank's command. The ranks' own may differ, as
    # with --output_dir out/$(date +%s). Warn only if they differ in more than times, ids and ports.
    command = _wait_for_node(config, requested_command)
    if stable_words(command) != stable_words(requested_command):
        print(f"keepstep: {_OTHER_ARGUMENTS}", file=sys.stderr, flush=True)
        leave_note(
            _node_files(config).shm,
            config.position.rank,
            EventReason.MISCONFIGURED,
            _OTHER_ARGUMENTS,
            _OTHER_ARGUMENTS,
        )
    own_command = [
        word.replace("${local_rank}", str(config.position.local_rank)) for word in command
    ]
    exit_code = subprocess.call(own_command, env={**env, LAUNCH_VARIABLE: str(earlier_barriers)})
    # Kill the whole rank too, or the shell around us would report an error of the script.
    if exit_code == -signal.SIGKILL:
        kill_rank()
    if exit_code:
        if config.position.world_size > 1:
            # Pass the barrier without waiting: the others may wait for us in a collective.
            _arrive(config, command)
        # A negative code is a signal. Report it as a shell does.
        raise SystemExit(exit_code if exit_code > 0 else 128 - exit_code)
    _wait_for_node(config, command)  # the second barrier


def kill_rank() -> None:
    """Kill this rank's whole process group, after its training process has died of SIGKILL.

    Otherwise the shell or launch tool around that process would report a user error, or go on as if
    the training had finished.
    """
    config = read_environment()
    pid = _find_pid(config, config.position.rank)
    if pid:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)


def _wait_for_node(config: RankConfig, command: list[str]) -> list[str]:
    """Wait until all ranks of this node have made the same call.

    Return the command of the first one.
    """
    if config.position.world_size == 1:  # it may run several tools at once
        return command
    barriers = _arrive(config, command)
    first_rank = config.position.rank - config.position.local_rank
    for rank in range(first_rank, first_rank + config.position.local_world_size):
        while not _has_ended(config, rank) and _read_arrival(config, rank).barriers < barriers:
            time.sleep(POLL_S)
        # Read again, because the rank may have arrived just before it ended.
        if _read_arrival(config, rank).barriers < barriers:
            refuse_launcher(
                config,
                f"rank {rank} has ended, but this rank's launch tool waits for it. "
                "Run the tool in every rank",
            )
    return _read_arrival(config, first_rank).command


def _arrive(config: RankConfig, command: list[str]) -> int:
    """Show the other ranks that this one has reached the next barrier. Return its number."""
    rank = config.position.rank
    arrival = _BarrierArrival(
        config.position.generation, _read_arrival(config, rank).barriers + 1, command
    )
    write_atomically(_node_files(config).launch(rank), json.dumps(asdict(arrival)).encode())
    return arrival.barriers


def _read_arrival(config: RankConfig, rank: int) -> _BarrierArrival:
    """Return the newest barrier that a rank has reached in this generation. It may be number 0."""
    with contextlib.suppress(FileNotFoundError):
        arrival = _BarrierArrival(**json.loads(_node_files(config).launch(rank).read_text()))
        if arrival.generation == config.position.generation:
            return arrival
    return _BarrierArrival(config.position.generation, barriers=0, command=[])


def _has_ended(config: RankConfig, rank: int) -> bool:
    pid = _find_pid(config, rank)
    return pid is not None and read_process_state(pid) is None


def _find_pid(config: RankConfig, rank: int) -> int | None:
    """Return the first process of a rank on this node.

    None if it has not started in this generation.
    """
    with (
        contextlib.suppress(OSError, ValueError),
        contextlib.closing(StatusPage.open(_node_files(config).status_page(rank))) as page,
    ):
        status = page.read()
        if status.generation == config.position.generation:
            return status.pid
    return None


def _node_files(config: RankConfig) -> NodeFiles:
    assert config.shm is not None
    return NodeFiles(config.shm)
