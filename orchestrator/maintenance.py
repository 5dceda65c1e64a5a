"""Command line operations on the database and the embedded cluster.

They work without a running server.

To act on jobs, they take the lease as a server does. A job that is marked as "taken down" continues
in the next cluster, and its end does not count as a failure. ``say`` gets sentences for the user.
"""

import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from keepstep.client.errors import SettingsError
from keepstep.common.secrets import SECRET_IN_QUERY
from orchestrator import saved_options
from orchestrator.accounts.model import Project, UserRecord
from orchestrator.errors import Locked, Unavailable
from orchestrator.jobs.loop import cluster_shutdown
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.rules.lifecycle.group_spec import build_storage_layout
from orchestrator.jobs.rules.lifecycle.transitions import has_no_ranks_left
from orchestrator.settings import ServerSettings, cluster_name, embedded_name
from workers.policy.lost_nodes import RANKS_END_S
from workers.system.clock import SteadyClock
from workers.system.private_files import path_exists

if TYPE_CHECKING:
    from sqlalchemy import URL, Engine

    from orchestrator.cluster.connection import RayCluster
    from orchestrator.jobs.store.sql_store import SqlStore

log = logging.getLogger(__name__)


def upgrade_database(settings: ServerSettings) -> str | None:
    """Upgrade the schema, unless a cluster of another version still needs it to save its jobs.

    Return the new revision, or None if there was nothing to do. Raises SettingsError, Unavailable.
    """
    from orchestrator.database import schema

    require_same_version(settings)
    with open_database(settings.database_url) as engine:
        if settings.ray_address and schema.is_outdated(engine):
            _check_existing_cluster(settings, settings.ray_address, engine)
        revision = schema.upgrade_schema(engine)
        schema.require_columns(engine)
    return revision


def require_same_version(settings: ServerSettings) -> None:
    """Raise SettingsError if another version of KeepStep started the running embedded cluster."""
    from orchestrator.cluster.processes import cluster_record, embedded_cluster

    other = embedded_cluster.find_other_version(settings.state_dir)
    if other is not None:
        raise SettingsError(
            f"the built-in cluster runs KeepStep {other}, but this is "
            f"{cluster_record.own_version()}. Its jobs are untouched. To save them, run "
            "`keepstep down` with the cluster's version; install that again if you have replaced "
            "it. Or run `keepstep down --force`, and lose the steps since their checkpoints"
        )


def _check_existing_cluster(settings: ServerSettings, address: str, engine: Engine) -> None:
    """Connect once if the cluster is reachable. Raises Unavailable if it has another version."""
    from orchestrator.cluster.existing_cluster import check_reachable
    from orchestrator.jobs.store.sql_store import SqlStore

    try:
        check_reachable(address)
    except Unavailable:
        return
    _connect(settings, SqlStore(engine)).stop()


def find_database_drift(settings: ServerSettings) -> list[str]:
    """Return a sentence for each difference between the tables and what this version expects.

    Raises SettingsError, Unavailable.
    """
    from orchestrator.database import schema

    with open_database(settings.database_url) as engine:
        schema.require_current(engine)
        return schema.find_schema_drift(engine)


def redact_database_url(settings: ServerSettings) -> str:
    """Return the database URL without secrets."""
    from sqlalchemy import make_url

    url = make_url(settings.database_url)
    secret_parameters = filter(SECRET_IN_QUERY.search, url.query)
    return url.difference_update_query(secret_parameters).render_as_string(hide_password=True)


def is_database_current(settings: ServerSettings) -> bool:
    """Return whether the database exists, with this version's schema.

    Raises SettingsError, Unavailable.
    """
    from orchestrator.database import schema

    if not database_exists(settings):
        return False
    with open_database(settings.database_url) as engine:
        return schema.is_current(engine)


def read_accounts(settings: ServerSettings) -> tuple[list[Project], list[UserRecord]]:
    """Return the projects and the users; none if the database is not up to date.

    Raises SettingsError, Unavailable.
    """
    from orchestrator.accounts.store import SqlAccounts, SqlProjects

    if not is_database_current(settings):
        return [], []
    with open_database(settings.database_url) as engine:
        return list(SqlProjects(engine).all().values()), SqlAccounts(engine).users()


def try_secrets(settings: ServerSettings, keys: Sequence[str]) -> int:
    """Check that ``keys`` decrypt all secrets.

    Return the number of jobs that have any. Raises Locked, SettingsError, Unavailable.
    """
    from sqlalchemy import inspect, select

    from orchestrator.database.engine import read_transaction
    from orchestrator.database.tables import SECRETS
    from orchestrator.database.vault import FernetVault

    if not database_exists(settings):
        return 0
    with open_database(settings.database_url) as engine, read_transaction(engine) as connection:
        if not inspect(connection).has_table(SECRETS.name):  # no tables yet
            return 0
        rows = connection.execute(select(SECRETS.c.job_id, SECRETS.c.sealed)).all()
    vault = FernetVault(lambda _: keys)
    for row in rows:
        try:
            vault.open(row.sealed)
        except Locked as error:
            raise Locked(f"the secrets of job {row.job_id} cannot be decrypted: {error}") from error
    return len(rows)


def release_cluster(settings: ServerSettings, forgets_nodes: bool = False) -> str:
    """Record that the jobs' cluster is gone for good, and return its name; empty: there was none.

    ``forgets_nodes``: its machines will not return. Raises SettingsError, Unavailable.
    """
    from orchestrator.database import leases
    from orchestrator.database.leases import lock_database
    from orchestrator.nodes.store import forget_all_nodes

    with open_database(settings.database_url) as engine, lock_database(settings.database_url):
        upgrade_database(settings)
        cluster = leases.read_cluster(engine)
        leases.forget_cluster(engine)
        if forgets_nodes:
            forget_all_nodes(engine)
        return cluster


def require_own_cluster(settings: ServerSettings) -> None:
    """Raise SettingsError if the embedded cluster may run on another machine.

    That can happen with a state folder on a shared disk. From here such a cluster looks lost, and
    we would delete its record.
    """
    from orchestrator.cluster.processes import cluster_record, embedded_cluster
    from workers.system.ray_tls import list_local_hosts

    cluster = cluster_record.load_cluster(settings.state_dir)
    # The record names a host that is not this machine, and the cluster's head does not run here.
    if (
        cluster
        and cluster.host
        and cluster.host not in list_local_hosts()
        and embedded_cluster.find_cluster(settings.state_dir) is None
    ):
        raise SettingsError(
            f"the cluster of {settings.state_dir} was started at {cluster.host}; "
            "run this command on that machine. If it is gone or has a new address, add --force"
        )


def end_cluster(
    settings: ServerSettings, save: bool = True, say: Callable[[str], None] = log.info
) -> tuple[bool, list[Job]]:
    """End the embedded cluster. The server must be stopped.

    Stop the jobs, mark them as taken down, and end the cluster's processes. Return whether there
    was a cluster, and the jobs that still ran in it.

    ``save``: let jobs save their newest state first. ``say`` gets a sentence before each long wait.
    """
    from orchestrator.cluster.processes import embedded_cluster
    from orchestrator.database import leases
    from orchestrator.jobs.store.sql_store import SqlStore

    # Other machines may have joined a cluster that has a saved host.
    is_joinable = bool(saved_options.load_host(settings.state_dir))
    if save:
        require_same_version(settings)
    # We cannot talk to a cluster of another version, so it ends like a lost one.
    is_running = (
        embedded_cluster.find_cluster(settings.state_dir) is not None
        and embedded_cluster.find_other_version(settings.state_dir) is None
    )
    # A lost cluster may have left processes and a record. ``stop_cluster`` removes those, and
    # returns False if there was no cluster at all.
    if not is_running and not embedded_cluster.stop_cluster(settings.state_dir):
        return False, []
    lease = None
    jobs = list[Job]()
    with open_database(settings.database_url) as engine:
        try:
            upgrade_database(settings)  # this may be the first command of a new version
            cluster = leases.read_cluster(engine)
            if cluster == embedded_name(settings):  # else the jobs run elsewhere
                lease = leases.take_lease(engine, cluster)
            if is_running and lease is not None:
                jobs = _take_down(
                    # Connect to the embedded cluster, even if the settings name another.
                    settings.model_copy(update={"ray_address": None}),
                    SqlStore(engine),
                    lease.fence,
                    save,
                    say,
                )
        except Exception as error:  # the cluster must end in any case
            log.warning(
                "cannot mark running jobs as taken down, so their end counts as a failure: %s: %s",
                type(error).__name__,
                error,
            )
        embedded_cluster.stop_cluster(settings.state_dir)
        if lease is not None:
            # If this fails, only a server with the same state folder can continue the jobs.
            with suppress(Unavailable):
                if is_joinable:
                    _wait_for_remote_ranks(SqlStore(engine), say)
                leases.forget_cluster(engine)
    return True, jobs


def _wait_for_remote_ranks(store: SqlStore, say: Callable[[str], None]) -> None:
    """Wait until ranks on joined machines have ended, unless all jobs have stopped cleanly.

    Those ranks end by themselves within RANKS_END_S after losing their coordinator. The next
    cluster may know nothing of their machines, and would start their jobs a second time.
    """
    jobs, attempts = store.open_jobs()
    if not all(has_no_ranks_left(attempts[job.id]) for job in jobs if job.id in attempts):
        say(f"waiting {RANKS_END_S:g} s, until the ranks on other machines have ended ...")
        time.sleep(RANKS_END_S)


def end_cluster_at_other_host(settings: ServerSettings, say: Callable[[str], None]) -> None:
    """End an embedded cluster that has another address than this server needs.

    Raises SettingsError, Unavailable.
    """
    from orchestrator.cluster.processes import embedded_cluster
    from orchestrator.cluster.processes.embedded_cluster import resolve_host

    # Empty unless the cluster is open to other machines, which have stored this address.
    joined_at = saved_options.load_host(settings.state_dir)
    if joined_at not in ("", settings.cluster_host):
        raise SettingsError(
            f"other machines join this cluster at {joined_at}, "
            f"and {settings.host} may cut them off; "
            f"use `--host {joined_at}`, or first run `keepstep down`",
            field="host",
        )
    address = resolve_host(settings.cluster_host) if settings.cluster_host else ""
    cluster = embedded_cluster.find_cluster(settings.state_dir)
    if cluster is not None and cluster.host != address:
        save_and_end_cluster(settings, f"must restart to listen at {settings.host}", say)


def save_and_end_cluster(settings: ServerSettings, why: str, say: Callable[[str], None]) -> None:
    """End the running embedded cluster, but only if all its jobs have saved their state.

    ``why`` completes "the built-in cluster ...". Raises SettingsError, Unavailable.
    """
    require_same_version(settings)
    log.warning("the built-in cluster %s; its jobs save their state and continue in a new one", why)
    with open_database(settings.database_url) as engine:
        # Save first, because ``end_cluster`` would go on even if a job could not save.
        _, problem = _save_all(settings, engine, say)
        if problem is not None:
            remedy = (
                "try again, use `keepstep down`, or accept lost steps with `keepstep down --force`"
            )
            raise SettingsError(
                f"the built-in cluster {why}, and its jobs are not saved: {problem}; {remedy}"
            )
    end_cluster(settings, say=say)


def save_jobs(settings: ServerSettings, say: Callable[[str], None]) -> list[Job]:
    """Save and stop the jobs in an existing Ray cluster, and return them.

    Raises SettingsError, Unavailable.
    """
    from orchestrator.database.leases import lock_database

    with open_database(settings.database_url) as engine, lock_database(settings.database_url):
        upgrade_database(settings)
        jobs, problem = _save_all(settings, engine, say)
    if problem is not None:
        raise SettingsError(
            f"not all jobs are saved: {problem}; run this again before you restart the cluster"
        )
    return jobs


def _save_all(
    settings: ServerSettings, engine: Engine, say: Callable[[str], None]
) -> tuple[list[Job], str | None]:
    """Take the lease, let all jobs save their state and stop, and mark them as taken down.

    Return the jobs and None. If one is not saved, mark none, and return no jobs and the reason.
    Raises SettingsError if the jobs run in another cluster.
    """
    from orchestrator.database import leases
    from orchestrator.jobs.store.sql_store import SqlStore

    store = SqlStore(engine)
    fence = leases.take_lease(engine, cluster_name(settings)).fence
    problem = _stop_jobs(settings, store, fence, save=True, say=say)
    jobs = [] if problem else cluster_shutdown.mark_taken_down(store, fence, SteadyClock())
    return jobs, problem


def _take_down(
    settings: ServerSettings, store: SqlStore, fence: int, save: bool, say: Callable[[str], None]
) -> list[Job]:
    """Stop the running jobs, mark them as taken down, and return them.

    With that mark, the next server does not blame their nodes.
    """
    problem = _stop_jobs(settings, store, fence, save, say)
    if problem is not None:
        log.warning(
            "%s; after the next `keepstep up`, unfinished jobs continue from their newest "
            "checkpoints",
            problem,
        )
    return cluster_shutdown.mark_taken_down(store, fence, SteadyClock())


def _stop_jobs(
    settings: ServerSettings, store: SqlStore, fence: int, save: bool, say: Callable[[str], None]
) -> str | None:
    """Connect to the cluster, store its jobs' last reports and, with ``save``, let them save.

    Return why that was incomplete, or None.
    """
    live_jobs, _ = cluster_shutdown.list_live_jobs(store)
    if not live_jobs:  # connecting to the cluster takes seconds
        return None
    if save:
        noun = "jobs" if len(live_jobs) > 1 else "job"
        say(
            f"saving {len(live_jobs)} running {noun} ... "
            "To skip that, press Ctrl-C and run `keepstep down --force`"
        )
    try:
        cluster = _connect(settings, store)
    except Unavailable as error:
        return str(error)
    try:
        is_complete = cluster_shutdown.stop_jobs(
            store,
            cluster.groups,
            fence,
            SteadyClock(),
            # The database records which storage the jobs use, once a server has started.
            build_storage_layout(store.storage() or settings.storage),
            save,
            time.sleep,
        )
        return None if is_complete else "some jobs did not respond or stop in time"
    except Unavailable as error:
        return str(error)
    finally:
        cluster.stop()


def _connect(settings: ServerSettings, store: SqlStore) -> RayCluster:
    """Connect to the cluster. The caller must ``stop`` the connection. Raises Unavailable."""
    from orchestrator.cluster.connection import RayCluster
    from orchestrator.cluster.existing_cluster import ExistingCluster
    from orchestrator.cluster.processes.embedded_cluster import EmbeddedCluster

    provider = (
        ExistingCluster(settings.ray_address)
        if settings.ray_address
        else EmbeddedCluster(settings.state_dir)
    )
    # Use the server's Ray namespace, to find its actors. Nothing waits for the wake-up event.
    cluster = RayCluster(
        provider,
        f"ks-{store.installation()}",
        settings.state_dir / "driver-down.log",
        threading.Event(),
    )
    cluster.open()
    return cluster


def database_exists(settings: ServerSettings) -> bool:
    """Return whether there is a database. Opening a missing SQLite file would create it."""
    from orchestrator.database.engine import sqlite_path

    path = sqlite_path(settings.database_url)
    return path is None or path_exists(path)


@contextmanager
def open_database(url: str | URL) -> Iterator[Engine]:
    """Open a database.

    Raises SettingsError if the URL is invalid, or if the schema turns out to be wrong.
    """
    from orchestrator.database.engine import open_engine
    from orchestrator.database.schema import SchemaMismatchError

    try:
        engine = open_engine(url)
    except ValueError as error:
        raise SettingsError(str(error)) from error
    try:
        yield engine
    except SchemaMismatchError as error:
        raise SettingsError(str(error)) from error
    finally:
        engine.dispose()
