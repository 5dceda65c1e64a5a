"""The launch on the first node: it takes the run, starts Ray and the server, and runs the job."""

import asyncio
import logging
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from api.cli.launch import runs
from api.cli.launch.allocation import Allocation, find_slurm_job, is_pod
from api.cli.launch.configuration import list_changes, remember_configuration
from api.cli.launch.node import LaunchNode, end_heartbeat
from api.cli.launch.options import LaunchOptions
from api.cli.launch.peers import Peers
from api.cli.launch.stopping import FAILED, requeue
from api.cli.launch.terminal import say
from keepstep.client.errors import ClientError
from keepstep.client.run_folders import HEARTBEAT, RunFolder
from keepstep.common.formatting import format_bytes, format_names
from orchestrator.cluster.processes.embedded_cluster import resolve_host
from orchestrator.errors import Unavailable
from workers.contract.names import LOOPBACK
from workers.system.background import start_thread
from workers.system.caller import Caller
from workers.system.ray_tls import list_local_hosts

if TYPE_CHECKING:  # Ray starts while the server's modules load
    from api.cli.launch.supervision import JobSupervisor
    from api.server.serve import OpenServer
    from keepstep.schemas import Job


def is_first_node(options: LaunchOptions, allocation: Allocation) -> bool:
    """Without a number, that is the machine of the endpoint, as with torchrun."""
    if allocation.index is not None:
        return allocation.index == 0
    with suppress(OSError):
        address = socket.getaddrinfo(_read_meeting_host(options), 0)[0][4][0]
        return address in list_local_hosts() or ip_address(address).is_loopback
    return False


def _read_meeting_host(options: LaunchOptions) -> str | None:
    return urlsplit(f"//{options.rdzv_endpoint or ''}").hostname or options.master_addr


def lead_launch(
    options: LaunchOptions, allocation: Allocation, caller: Caller, peers: Peers
) -> int:
    """Run the job, and return the exit code. Raises ClientError, Unavailable, Interrupted."""
    run = runs.find_run(options, allocation)
    state_dir = runs.begin_launch(run)
    with ExitStack() as stack:
        stack.callback(end_heartbeat, state_dir / HEARTBEAT)
        heartbeat = str(state_dir.relative_to(options.state_dir) / HEARTBEAT)
        peers.claim(heartbeat)
        record = next(reversed(run.read_records()), None)
        find_changes = partial(list_changes, run, options.command, caller.variables)
        changes = find_changes()
        start = runs.decide_start(record, changes, options, allocation)
        if record and start is runs.Start.FINISHED:
            run.write_record(
                replace(record, allocation=allocation.id, restart_id=allocation.restart_id)
            )
            say(f"the run {run.path.name} has already finished. To train again, add --fresh")
            return 0
        is_new = start is runs.Start.NEW
        inputs = f"{state_dir.name}.jsonl"
        variables = remember_configuration(run, inputs, options.command, caller.variables, is_new)
        caller = replace(caller, variables=caller.variables | variables)
        # A login node must be able to reach the server.
        host = (
            _find_own_address(options) if allocation.group or find_slurm_job() or is_pod() else ""
        )
        token = secrets.token_hex(32)
        node = LaunchNode(caller, token, host if allocation.group else "", None, state_dir)
        stack.enter_context(closing(node))

        from api.cli.launch import job_start
        from api.cli.launch.progress import LaunchProgress
        from api.cli.launch.supervision import JobSupervisor
        from keepstep.client.client import Client

        head, _ = node.open()
        name = node.running["name"]
        peers.answer(head=head, token=token, variables=variables, heartbeat=heartbeat, name=name)
        spec = job_start.build_spec(options, allocation, run.path.name, node.running["gpus"])
        if (count := peers.wait()) < allocation.min_nodes:
            raise Unavailable(
                f"only {count} of {allocation.min_nodes} nodes have come. Start the others too, "
                f"and share {options.state_dir} among all"
            )
        server = stack.enter_context(_run_server(run, state_dir, host or LOOPBACK, node))
        client = stack.enter_context(Client(state_dir=state_dir))
        job = job_start.start_job(client, spec, record, continues=not is_new)
        progress = LaunchProgress(job, record.job if record else None)
        begins = _describe_start(job, progress.first_step)
        despite = f", with changes to {format_names(changes)}" if changes and not is_new else ""
        say(f"the run {run.path.name} {begins}{despite}")
        own_record = runs.begin_record(job, record, allocation, inputs)
        supervisor = JobSupervisor(
            client,
            server.control,
            run,
            allocation,
            own_record,
            progress,
            partial(find_changes, is_live=True),
        )
        supervisor.follow(node, peers)
        with suppress(ClientError, OSError):
            job_start.remove_superseded_checkpoints(client, run, supervisor.job)
    return _conclude(supervisor, run, progress.first_step, options, allocation)


def _describe_start(job: Job, first_step: int) -> str:
    if first_step:
        return f"continues from step {first_step}"
    if job["protection"] == "own_checkpoints" or job["spec"]["restart"]["resume"]:
        return "continues from the script's own checkpoint, if it has one"
    return "runs the script again" if job["step"] else "starts from its beginning"


def _find_own_address(options: LaunchOptions) -> str:
    """Return the address at which the other nodes reach this one."""
    for host in filter(
        None, (options.local_addr, _read_meeting_host(options), socket.gethostname())
    ):
        with suppress(ClientError):
            return resolve_host(host)
    with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))  # this only chooses the default route, and sends nothing
        return str(probe.getsockname()[0])
    return LOOPBACK


@contextmanager
def _run_server(
    run: RunFolder, state_dir: Path, host: str, node: LaunchNode
) -> Iterator[OpenServer]:
    """Run the ordinary server in a thread, with ``node`` as its cluster's head."""
    from api.server.serve import open_server
    from orchestrator import bootstrap, maintenance
    from orchestrator.jobs.service.inventory import forget_other_jobs
    from orchestrator.jobs.store.sql_store import SqlStore
    from orchestrator.settings import load_server_settings

    logging.getLogger("httpx").setLevel(logging.WARNING)  # or it logs each of our requests
    settings = load_server_settings(state_dir, host=host, port=0, storage=str(run.path))
    if maintenance.database_exists(settings):
        maintenance.release_cluster(settings, forgets_nodes=True)  # that of the last launch
        with maintenance.open_database(settings.database_url) as engine:
            forget_other_jobs(SqlStore(engine), [record.job["id"] for record in run.read_records()])
    with open_server(settings, partial(bootstrap.run_control_plane, provider=node)) as server:
        serving = start_thread(asyncio.run, server.http.serve([server.listener]))
        try:
            yield server
        finally:
            server.http.should_exit = True
            serving.exception()


def _conclude(
    supervisor: JobSupervisor,
    run: RunFolder,
    first_step: int,
    options: LaunchOptions,
    allocation: Allocation,
) -> int:
    """Say how the job has ended, requeue it if that is due, and return the exit code."""
    from keepstep.cli.show import format_warnings

    job = supervisor.job
    interruption = supervisor.interruption
    for warning in format_warnings(job["warnings"]):
        say(f"warning: {warning}")
    if supervisor.is_finished:
        size = run.count_checkpoint_bytes()
        kept = f". Its checkpoints take {format_bytes(size)}: see `keepstep ls`" if size else ""
        say(f"the run {job['name']} has finished{kept}")
        return 0
    step = job["checkpoint_step"] or first_step
    again = f". Its next launch continues from step {step}" if step else ""
    if interruption is None:
        # After restarts, the message also says why there is no further one.
        is_known = supervisor.has_shown_failure and job["state"] == "FAILED" and not job["restarts"]
        cause = "" if is_known else f": {job['message'].removesuffix('.')}"
        say(f"the run {job['name']} is {job['state']}{cause}{again}")
        if job["rehearsal"] and job["rehearsal"]["verdict"] == "differs":
            say("fix the cause and add --fresh. To train on as it is, leave out --rehearse")
        return FAILED
    say(f"the run {job['name']} has stopped before its end{again}")
    if interruption.wants_requeue and find_slurm_job():
        may_start_over = allocation.restart_id < (options.max_restarts or 0)
        requeue(supervisor.record, interruption.bad_nodes, may_start_over)
    return interruption.exit_code
