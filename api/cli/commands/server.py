"""The commands `keepstep up`, `down`, `doctor` and `demo`.

Modules that only a server needs, such as its settings, are imported where they are used, so that
`keepstep --help` is fast.
"""

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import psutil
import typer

from api import server_record
from api.cli import systemd
from api.cli.commands.machine import (
    CheckCommandOption,
    RepairCommandOption,
    ServiceOption,
    name_commands,
)
from keepstep.cli import show
from keepstep.cli.commands.nodes import show_invitation
from keepstep.cli.commands.options import AsJson, StateDir
from keepstep.client.discovery import LOGIN_FILE, read_server_record, state_folder
from keepstep.client.errors import SettingsError
from orchestrator import saved_options

if TYPE_CHECKING:
    from keepstep.schemas import Invitation
    from orchestrator.settings import ServerSettings


def load_settings(state_dir: Path | None, **overrides: Any) -> ServerSettings:
    """Return the server's settings, including those saved for its systemd service."""
    from api.cli import systemd, unit_files
    from orchestrator.settings import load_server_settings

    systemd.adopt_environment(unit_files.SERVER, state_folder(state_dir))
    return load_server_settings(state_dir, **overrides)


DOWN_SIGNAL = signal.SIGINT
SLOW_START_S = 20.0  # print the reason if a start takes longer
GOODBYE = (
    "\nserver stopped. Jobs keep running, unless `keepstep down` stops the built-in cluster. "
    "`keepstep up` manages them again."
)
PortOption = Annotated[
    int | None,
    typer.Option(min=0, max=65535, help="TCP port. 0 picks a free one.  [default: 8765]"),
]


def up(
    nodes: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=64,
            help="Number of local nodes, up to 64. 0 needs --host.  [default: as last time, or 1]",
        ),
    ] = None,
    gpus_per_node: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=64,
            help=(
                "GPUs of each local node, up to 64.  [default: as last time; "
                "at first 0, or all with --host]"
            ),
        ),
    ] = None,
    port: PortOption = None,
    host: Annotated[
        str | None,
        typer.Option(help="This machine's address, so that others can join.  [default: 127.0.0.1]"),
    ] = None,
    storage: Annotated[
        str | None,
        typer.Option(
            help=(
                "Folder or bucket for the files of jobs. "
                " [default: as last time, or in the state folder]"
            )
        ),
    ] = None,
    repair_command: RepairCommandOption = None,
    check_command: CheckCommandOption = None,
    service: ServiceOption = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Run everything on this machine, including a Ray cluster.

    Ctrl-C stops only the server. Jobs keep running, and the next `keepstep up` manages them again.
    `keepstep down` also stops the built-in cluster.

    With --host, the server uses HTTPS, and other machines can join until `keepstep down`. They all
    need the same --storage.
    """
    os.environ.update(name_commands(repair_command, check_command))  # for the cluster and --service
    if service:
        systemd.require_root_and_systemd()
        from api.cli.services import choose_state_dir

        state_dir = choose_state_dir(state_dir)
    settings = load_settings(state_dir, port=port, host=host, storage=storage)
    if nodes == 0 and settings.cluster_host is None:
        raise typer.BadParameter(
            "with 0 nodes, only other machines can train; add `--host ADDRESS`",
            param_hint="'--nodes'",
        )
    if service:
        _install_service(settings, as_json, nodes, gpus_per_node)
    else:
        _serve(
            settings,
            as_json,
            nodes,
            gpus_per_node,
            adopts_storage=storage is not None,
        )


def _install_service(
    settings: ServerSettings, as_json: bool, nodes: int | None, gpus_per_node: int | None
) -> None:
    """Install and start the server as a systemd service, and print how to reach it."""
    from api.cli import services

    say = (lambda _: None) if as_json else show.print_remark
    running = services.install_server_service(settings, nodes, gpus_per_node, say)
    _warn_of_isolation(settings, say)
    invitation = services.fetch_invitation(running) if settings.cluster_host else None
    if as_json:
        show.print_json(
            {
                "address": running.address,
                "state_dir": str(settings.state_dir),
                "pid": running.pid,
                "join": invitation,
            }
        )
        return
    show.print_line(
        f"KeepStep listens at {running.address}, and starts at each boot.\n"
        f"State folder: {settings.state_dir}"
    )
    show.print_line("As root, `keepstep open` signs you in, and `keepstep down` stops it.")
    if invitation:
        show_invitation(invitation)
    obstacle = explain_join_obstacle(settings)
    if obstacle:
        show.print_remark(obstacle)


def _serve(
    settings: ServerSettings,
    as_json: bool,
    nodes: int | None = None,
    gpus_per_node: int | None = None,
    adopts_storage: bool = False,
) -> None:
    """Run the server in the foreground until a signal stops it. Then end the process.

    ``adopts_storage``: the user gave --storage, which also becomes the storage of later commands.
    """
    from api.server.serve import StartupInterrupt, serve

    # This is None unless we run as a systemd service.
    notify_systemd = systemd.take_notifier()

    def announce_ready(address: str, invitation: Invitation | None) -> None:
        slow_start_timer.cancel()
        if notify_systemd:
            notify_systemd(address)
        # The invitation has a secret join token, and other users may read the journal.
        if _prints_to_journal():
            invitation = None
        _print_server_address(settings, address, invitation, as_json)
        sys.stdout.flush()
        obstacle = explain_join_obstacle(settings)
        if obstacle:
            say(obstacle)
        _warn_of_isolation(settings, say)

    say = (lambda _: None) if as_json else show.print_remark
    say("starting ...")
    slow_start_timer = threading.Timer(SLOW_START_S, _explain_slow_start)
    slow_start_timer.daemon = True
    slow_start_timer.start()
    try:
        stopped_by = serve(
            settings,
            announce_ready,
            nodes,
            gpus_per_node,
            adopts_storage=adopts_storage,
            as_service=notify_systemd is not None,
            say=say,
        )
    except StartupInterrupt:
        show.print_remark("\nstopped before the server was ready")
        raise typer.Exit(show.INTERRUPTED) from None
    finally:
        slow_start_timer.cancel()
    # A service may stop the jobs next, so it must not say that they keep running.
    show.print_remark("server stopped" if notify_systemd else GOODBYE)
    # Everything is closed. A normal exit waits for all threads, and a thread stuck on unresponsive
    # storage never ends.
    logging.shutdown()
    # The service of `keepstep up` exits with an error unless `keepstep down` has stopped it,
    # because only that command may end the service for good.
    os._exit(choose_exit_code(notify_systemd is not None, stopped_by))


def _warn_of_isolation(settings: ServerSettings, say: Callable[[str], None]) -> None:
    from orchestrator.accounts.rules import find_isolation_fault
    from orchestrator.maintenance import read_accounts
    from orchestrator.storage.access import inspect_isolation

    support = inspect_isolation(
        settings.storage, settings.isolate_admins, settings.trust_submitters
    )
    if fault := find_isolation_fault(*read_accounts(settings), support):
        say(f"warning: {fault}")


def _print_server_address(
    settings: ServerSettings,
    address: str,
    invitation: Invitation | None,
    as_json: bool,
) -> None:
    """Print where the server listens, and how other machines can join it."""
    if as_json:
        show.print_json(
            {
                "address": address,
                "state_dir": str(settings.state_dir),
                "pid": os.getpid(),
                "join": invitation,
            }
        )
        return
    show.print_line(
        f"KeepStep listens at {address}\n"
        "Open that address in a browser, or run `keepstep open`, which also signs you in.\n"
        f"State folder: {settings.state_dir}\n"
        "Ctrl-C stops it; jobs keep running."
    )
    if invitation:
        show_invitation(invitation)
    elif settings.cluster_host:
        show.print_line("To add a machine, run `keepstep node add`.")


def choose_exit_code(is_service: bool, stopped_by: int | None) -> int:
    """Return the server's exit code: nonzero if a service stopped without `keepstep down`.

    Only `keepstep down` may end the service for good. After a plain `kill`, its jobs would run
    on, and no reboot would save them.
    """
    return 128 + signal.SIGTERM if is_service and stopped_by != DOWN_SIGNAL else 0


def explain_join_obstacle(settings: ServerSettings) -> str | None:
    """Return what keeps other machines out, if the user seems to expect them."""
    if settings.ray_address is None and settings.host in ("0.0.0.0", "::"):
        return (
            f"With {settings.host}, other machines reach only the API. "
            "To let them join, give `--host` this machine's address."
        )
    # ``ray_address`` names an existing Ray cluster. ``cluster_host`` is the address at which the
    # built-in cluster accepts other machines.
    is_local_only = not (settings.ray_address or settings.cluster_host)
    # A saved network shows that an earlier start was open to other machines.
    if is_local_only and saved_options.load_network(settings.state_dir):
        return (
            "Machines that had joined stay out, and jobs that need them wait. "
            "To let them back in, restart with `--host` as before."
        )
    if settings.cluster_host and settings.storage == settings.default_storage:
        return (
            "The storage is in the state folder, but machines that join need a shared one. "
            "Restart with `--storage FOLDER_OR_BUCKET`."
        )
    return None


def _prints_to_journal() -> bool:
    """Return whether systemd logs our output, where other users could read a token.

    See JOURNAL_STREAM in systemd.exec(5).
    """
    output = os.fstat(1)
    return os.environ.get("JOURNAL_STREAM") == f"{output.st_dev}:{output.st_ino}"


def _explain_slow_start() -> None:
    from orchestrator.cluster.processes.capacity import describe_overload

    show.print_remark(
        f"still starting: {describe_overload() or 'Ray takes longer than usual'}; "
        "the server should be ready within a few minutes"
    )


def down(
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Don't save running jobs. They lose the steps since their checkpoints."
        ),
    ] = False,
    save_jobs: Annotated[
        bool,
        typer.Option("--save-jobs", help="Also save and stop the jobs in an existing Ray cluster."),
    ] = False,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Stop the server and the built-in Ray cluster.

    Jobs in that cluster save their state first, and continue from there at the next `keepstep up`.
    Jobs in an existing Ray cluster keep running, unless you say --save-jobs: do that before you
    restart or upgrade that cluster.
    """
    from orchestrator import maintenance

    settings = load_settings(state_dir)
    say = (lambda _: None) if as_json else show.print_remark
    if force and save_jobs:
        raise SettingsError("--force saves nothing, so it does not go with --save-jobs; choose one")
    if not force:
        # With a state folder on a shared disk, the cluster may run on another machine. Refuse then:
        # from here that cluster looks lost, and we would delete its record.
        maintenance.require_own_cluster(settings)
        maintenance.require_same_version(settings)  # before we stop its server
    had_server = _stop_server(settings.state_dir)
    # Hold the lock, so that no server starts on this cluster while it is being stopped.
    with (
        server_record.hold_state_lock(settings.state_dir)
        if settings.state_dir.is_dir()
        else nullcontext()
    ):
        had_cluster, stopped_jobs = maintenance.end_cluster(settings, save=not force, say=say)
        # The next `keepstep up` accepts other machines only if it gets --host again.
        saved_options.forget_host(settings.state_dir)
        if save_jobs and settings.ray_address:
            stopped_jobs += maintenance.save_jobs(settings, say)
    if as_json:
        job_ids = [job.id for job in stopped_jobs]
        show.print_json({"server": had_server, "cluster": had_cluster, "jobs": job_ids})
    elif had_server or had_cluster or stopped_jobs:
        stopped_parts = ["server"] if had_server else []
        if had_cluster:
            stopped_parts.append("cluster")
        show.print_line(f"stopped: {' and '.join(stopped_parts) or 'jobs'}")
        for job in stopped_jobs:
            show.print_remark(f"{job.id} ({job.name}) was still running: {job.message}")
    else:
        show.print_line(f"nothing is running on the state folder {settings.state_dir}")


def _stop_server(state_dir: Path) -> bool:
    """Stop the server of a state folder, by force if it takes too long. Return whether one ran."""
    if not server_record.is_lock_held(state_dir):
        return False
    # A server holds the lock while it lives, but has a record only while it accepts requests.
    record = read_server_record(state_dir)
    process = server_record.find_process(record) if record else None
    if process is None:
        raise SettingsError(f"a server is starting or stopping on {state_dir}; try again")
    process.send_signal(DOWN_SIGNAL)
    deadline = time.monotonic() + server_record.STOP_S
    while server_record.is_lock_held(state_dir):
        if time.monotonic() > deadline:
            process.kill()
        with suppress(psutil.TimeoutExpired):
            process.wait(0.1)
    return True


def doctor(
    gpu: Annotated[
        bool,
        typer.Option(
            "--gpu", help="Test training and recovery on this machine's idle GPUs instead."
        ),
    ] = False,
    full: Annotated[
        bool,
        typer.Option(
            "--full", help="Also test FSDP, mixed precision, trainers and JAX; implies --gpu."
        ),
    ] = False,
    venv: Annotated[
        Path | None,
        typer.Option(
            exists=True,
            file_okay=False,
            help="The virtual or conda environment that has your PyTorch; implies --gpu. "
            "Default: that of `python` on your PATH, or else KeepStep's own.",
        ),
    ] = None,
    # Tests run the same cases without a GPU.
    cpu: Annotated[bool, typer.Option("--cpu", hidden=True)] = False,
    state_gb: Annotated[
        float | None,
        typer.Option(
            min=0.01,
            max=10**6,
            help="Measure a training state of this size, over all GPUs; implies --gpu. "
            "Default: 4 GB per GPU, or what fits.",
        ),
    ] = None,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Check the server and all its nodes for problems. Exit code 1: a problem.

    It checks this machine's database, storage, shared memory and GPUs, and asks the server how its
    nodes are. A machine that has joined checks only itself.

    With --gpu, it starts a temporary cluster, trains on the GPUs, and checks how KeepStep handles a
    kill, a hang and an error in the script. It also measures what steps, saves and a restart cost.
    That takes a few minutes, and needs no network. You can paste the result into a bug report.
    """
    if gpu or full or venv or state_gb:
        from api.cli.gpu_doctor.command import run_gpu_doctor

        raise typer.Exit(run_gpu_doctor(venv, state_gb, full, cpu, as_json))
    from api.cli.doctor import examine_all

    settings = load_settings(state_dir)
    # After `keepstep user login`, other commands may talk to a remote server, but these checks stay
    # local.
    if (settings.state_dir / LOGIN_FILE).exists() and not as_json:
        show.print_remark(
            "These checks do not use your login. "
            "If its server is on another machine, run `keepstep doctor` there."
        )
    findings = examine_all(settings)
    if as_json:
        show.print_json_items(asdict(finding) for finding in findings)
    else:
        show.print_table(
            ("CHECK", "", "FOUND"),
            ((f.name, "ok" if f.ok else "PROBLEM", f.detail) for f in findings),
        )
        for finding in findings:
            if finding.remedy is not None:
                show.print_remark(f"{finding.name}: {finding.remedy}")
    if not all(finding.ok for finding in findings):
        raise typer.Exit(1)


def demo(
    wait: Annotated[
        bool | None,
        typer.Option(
            help=(
                "Serve the run's web page at the end, until Enter or for 30 minutes. "
                "Default: in a terminal."
            )
        ),
    ] = None,
    # Tests take fewer.
    steps: Annotated[int, typer.Option(min=3, hidden=True)] = 300,
) -> None:
    """Watch a training job recover from a killed process and a failed GPU. The demo takes a few
    minutes at most and leaves nothing behind.
    """
    from api.cli.demo import run_demo

    raise typer.Exit(run_demo(wait, steps))
