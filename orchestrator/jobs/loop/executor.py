"""Carries out the actions of saved decisions, in threads.

- Actions start only while this server holds the lease, and every call carries its fence.
- Actions are idempotent and may fail. A later pass decides on them again.
- A group never has two actions at the same time.

A "group" is the Ray actors of one attempt of a job. The "fence" is the number of this server's
lease, by which coordinators refuse a stale server.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial

from orchestrator.cluster.backends import GroupBackend
from orchestrator.errors import LeaseLost, Locked, Unavailable
from orchestrator.jobs.model.actions import (
    AssignGroup,
    CreateGroup,
    ReconcilerAction,
    RemoveGroup,
)
from orchestrator.jobs.service.group_stopwatch import AttemptKey
from orchestrator.jobs.service.secrets import JobSecrets
from workers.contract.group_spec import GroupSpec

_log = logging.getLogger(__name__)
UserAssigner = Callable[[GroupSpec], GroupSpec]  # adds the Unix user of the job's project
TaskSubmitter = Callable[[Callable[[], bool]], "Future[bool]"]


class ActionExecutor:
    """Runs actions in threads, and collects their results for the next pass.

    ``require`` returns the lease's fence or raises LeaseLost. ``submit`` is a thread pool's.

    After a group is removed, ``settle`` gets its job's id, to update the job's list of checkpoints.
    Then ``wake`` is set, because another job may wait for the nodes. ``with_user`` adds the job's
    Unix user to a spec.
    """

    def __init__(
        self,
        groups: GroupBackend,
        require: Callable[[], int],
        submit: TaskSubmitter,
        wake: threading.Event,
        secrets: JobSecrets,
        settle: Callable[[str], None],
        with_user: UserAssigner,
    ) -> None:
        self._groups = groups
        self._require_fence = require
        self._submit = submit
        self._wake = wake
        self._secrets = secrets
        self._settle_job = settle
        self._with_user = with_user
        self._running: dict[AttemptKey, tuple[ReconcilerAction, Future[bool]]] = {}
        self.errors = 0

    def start(self, actions: Iterable[ReconcilerAction]) -> None:
        """Start the actions, except for groups that still have a running one."""
        for action in actions:
            key = _get_attempt_key(action)
            if key not in self._running:
                future = self._submit(partial(self._execute, action))
                self._running[key] = (action, future)
                if isinstance(action, RemoveGroup):
                    future.add_done_callback(self._wake_if_removed)

    def collect(self) -> tuple[frozenset[AttemptKey], dict[AttemptKey, str]]:
        """Return the groups removed since the last call, and why other removals failed.

        Forget all finished actions, so that their groups can get new ones. Only removals have a
        result for the next pass. It sees the effect of other actions when it observes the groups.
        """
        removed: set[AttemptKey] = set()
        problems: dict[AttemptKey, str] = {}
        for key, (action, future) in list(self._running.items()):
            if not future.done():
                continue
            del self._running[key]
            problem = self._explain_failure(action, future)
            if not isinstance(action, RemoveGroup):
                continue
            if problem is None:
                removed.add(key)
            else:
                problems[key] = problem
        return frozenset(removed), problems

    def _explain_failure(self, action: ReconcilerAction, future: Future[bool]) -> str | None:
        """Return in one line why a finished action must be repeated, or None if it succeeded.

        Log the error, if it raised one.
        """
        error = future.exception()
        if error is None:
            return None if future.result() else "Ray still lists its actors or its placement group"
        action_name = type(action).__name__
        job_id, attempt = _get_attempt_key(action)
        log_fields = {"job": job_id, "attempt": attempt}
        # An outage, a lost lease and secrets that cannot be decrypted are no bugs. So they get no
        # traceback, and do not count as errors.
        if isinstance(error, Unavailable | LeaseLost | Locked):
            _log.warning("%s: %s; KeepStep tries again", action_name, error, extra=log_fields)
            return str(error)
        self.errors += 1
        _log.error("%s failed; KeepStep tries again", action_name, exc_info=error, extra=log_fields)
        return f"{type(error).__name__}: {error}".splitlines()[0]

    def _execute(self, action: ReconcilerAction) -> bool:
        """Carry out an action. Return False if it is not complete."""
        # The lease may have ended while the action waited for a thread.
        fence = self._require_fence()
        match action:
            case CreateGroup(spec, own_names, project_names):
                self._groups.create(
                    self._with_user(spec),
                    self._secrets.decrypt_for_group(spec.job_id, own_names, project_names),
                    fence,
                )
            case AssignGroup(spec, assignment, own_names, project_names):
                secrets = self._secrets.decrypt_for_group(spec.job_id, own_names, project_names)
                self._groups.assign(spec, assignment, secrets, fence)
            case RemoveGroup(job_id, attempt):
                if not self._groups.remove(job_id, attempt, fence):
                    return False
                self._settle_job(job_id)
        return True

    def _wake_if_removed(self, future: Future[bool]) -> None:
        if not future.cancelled() and future.exception() is None and future.result():
            self._wake.set()


def _get_attempt_key(action: ReconcilerAction) -> AttemptKey:
    target = action if isinstance(action, RemoveGroup) else action.spec
    return target.job_id, target.attempt
