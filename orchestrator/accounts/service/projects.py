"""Projects: their settings, what they use, and who preempted whom."""

import json
import threading
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from orchestrator.accounts.model import DEFAULT_PROJECT, Project, UserRecord
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.rules import isolation_gaps
from orchestrator.accounts.service.project_users import ProjectUsers
from orchestrator.costs.model import CostLimit
from orchestrator.database.vault import FernetVault
from orchestrator.errors import Locked, NotFoundError, RefusedError, Unavailable
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.group_spec import StorageLayout
from orchestrator.jobs.rules.submission import change_defaults, check_defaults
from orchestrator.jobs.store.sql_store import SqlStore
from orchestrator.storage.access import allow_traversal

# Together with a job's own secrets, they must fit into the message that starts a rank.
MAX_SEALED_BYTES = 32 * 1024


@dataclass(frozen=True)
class ProjectView:
    """A project with its GPU usage and job counts.

    ``used``: GPUs by the name of the quota that they count against.
    """

    project: Project
    used: Counter[str]
    jobs: Counter[JobState]

    @property
    def borrowed(self) -> int:
        """The number of GPUs that the project uses beyond its quotas."""
        return sum(
            max(0, gpus - self.project.quota.get(name, 0)) for name, gpus in self.used.items()
        )

    @property
    def waiting(self) -> int:
        return self.jobs[JobState.PENDING]

    @property
    def running(self) -> int:
        """The number of jobs that have been placed on nodes and have not left them yet."""
        return sum(
            self.jobs[state]
            for state in (
                JobState.STARTING,
                JobState.RUNNING,
                JobState.RECOVERING,
                JobState.CANCELLING,
            )
        )


class ProjectService(ScopedService):
    """Manages projects and reports their usage.

    Everyone may read these figures, because they explain why jobs wait.

    Every method can raise Unavailable.
    """

    def __init__(
        self,
        store: SqlStore,
        wake: threading.Event,
        layout: StorageLayout,
        unix_users: ProjectUsers,
        vault: FernetVault,
    ) -> None:
        self._vault = vault
        self._store = store
        self._wake = wake
        self._unix_users = unix_users
        self._storage = layout.jobs.rpartition("/")[0]

    def all(self) -> list[ProjectView]:
        """Return all projects with the GPUs that their jobs hold, sorted by name."""
        gpu_type_by_node = {
            node_id: record.seen.gpu_type or ""
            for record in self._store.nodes.records().values()
            for node_id in record.ids
        }
        counts = self._store.projects.job_counts()
        views = {
            name: ProjectView(project, Counter(), counts.get(name, Counter()))
            for name, project in self._store.projects.all().items()
        }
        for name, node_id, gpus in self._store.projects.held_gpus():
            if name in views:
                view = views[name]
                # A project can have one quota for each GPU type.
                quota_name = view.project.quota_name(gpu_type_by_node.get(node_id, ""))
                view.used[quota_name] += gpus
        return sorted(views.values(), key=lambda view: view.project.name)

    def one(self, name: str) -> ProjectView:
        """Return the project with this name. Raises NotFoundError ``project_not_found``."""
        view = next((view for view in self.all() if view.project.name == name), None)
        if view is None:
            raise NotFoundError(
                "project_not_found",
                f"there is no project {name!r}; `keepstep project list` lists them",
            )
        return view

    def describe_overbooking(self) -> str:
        """Return a warning if the quotas promise more GPUs than the nodes have; empty otherwise."""
        usable_gpus = sum(
            worker.gpus
            for record in self._store.nodes.records().values()
            if record.takes_jobs
            for worker in record.workers
        )
        promised_gpus = sum(
            sum(project.quota.values()) for project in self._store.projects.all().values()
        )
        if promised_gpus <= usable_gpus:
            return ""
        return (
            f"the quotas add up to {promised_gpus} GPUs, but the nodes that take jobs have "
            f"{usable_gpus}, so not all can be met"
        )

    def set(self, name: str, changes: Mapping[str, Any]) -> ProjectView:
        """Create a project or change some of its fields.

        ``defaults`` and ``secrets`` change only the entries that they name, and None removes one.
        Raises InvalidSpecError, RefusedError ``limit_below_quota``, ``cannot_isolate``,
        ``secrets_too_large``.
        """
        self.principal.audit(project=name)
        old = self._store.projects.all().get(name) or Project(name)
        changes = dict(changes)
        secrets = changes.pop("secrets", {})
        details = [f"{field} = {json.dumps(value)}" for field, value in changes.items()]
        details += [f"secrets.{key} {'set' if secrets[key] else 'removed'}" for key in secrets]
        if secrets:
            changes["sealed_secrets"] = self._change_secrets(old, secrets)
        if "defaults" in changes:
            changes["defaults"] = change_defaults(old.defaults, changes["defaults"])
        # Users give only an amount. The project stores a ``CostLimit``, which also remembers
        # whether KeepStep has warned about it and whether it was reached.
        if "max_cost" in changes:
            amount = changes.pop("max_cost")
            changes["cost_limit"] = CostLimit(amount) if amount else None
        project = replace(old, **changes)
        check_defaults(project.defaults, project.sealed_secrets)
        # Only now, because a refused default may be a secret.
        self.principal.audit(detail=", ".join(details))
        if project.limit is not None and project.limit < sum(project.quota.values()):
            text = (
                f"{project.limit} is below the quota of {project.quota_in_words()}; "
                "raise the limit or lower the quota"
            )
            raise RefusedError("limit_below_quota", text, "limit")
        if changes.get("unix_user"):
            self._prepare_unix_user(project)
        self._unix_users.refuse_exposure(projects=[project])
        self._store.projects.save(project, changes)
        # If users other than admins may run jobs in a new project, it needs a uid of its own.
        self._unix_users.assign_uids()
        # Start the next reconciler pass now, so that it schedules with the new settings.
        self._wake.set()
        return self.one(name)

    def _change_secrets(self, old: Project, values: Mapping[str, str | None]) -> dict[str, str]:
        """Return the project's encrypted secrets with new ``values``. None removes one."""
        sealed = {name: text for name, text in old.sealed_secrets.items() if name not in values}
        try:
            sealed |= {name: self._vault.seal({name: new}) for name, new in values.items() if new}
        except Locked as error:
            raise Unavailable(f"secrets cannot be encrypted: {error}") from error
        size = sum(map(len, sealed.values()))
        if size > MAX_SEALED_BYTES:
            text = f"need {size} bytes once encrypted; the limit is {MAX_SEALED_BYTES}. Remove some"
            raise RefusedError("secrets_too_large", text, "secrets")
        return sealed

    def _prepare_unix_user(self, project: Project) -> None:
        """Let the project's Unix user reach the storage. Raises RefusedError ``cannot_isolate``."""
        if project.unix_user == "root":
            raise RefusedError(
                "cannot_isolate",
                "root can read everything; choose a user without privileges",
                "unix_user",
            )
        try:
            allow_traversal(self._storage)
        except OSError as error:
            raise RefusedError("cannot_isolate", str(error), "unix_user") from error

    def isolate_member(self, user: UserRecord) -> str:
        """Give the projects of a new or changed user their uids.

        Return a warning about this user's jobs, or an empty text.
        """
        self._unix_users.assign_uids()
        projects = list(self._store.projects.all().values())
        return ". ".join(isolation_gaps(projects, [user], self._unix_users.inspect()))

    def isolation_gaps(self) -> list[str]:
        """Return one sentence for each way in which jobs are not kept apart."""
        projects = list(self._store.projects.all().values())
        gaps = isolation_gaps(projects, self._store.accounts.users(), self._unix_users.inspect())
        jobs = self._store.projects.jobs_without_memory_limit()
        if jobs:
            gaps.append(
                f"Some nodes cannot enforce `memory_gb`. The events of {', '.join(jobs)} say why"
            )
        return gaps

    def remove(self, name: str) -> None:
        """Remove an unused project. Raises NotFoundError, RefusedError ``project_in_use``.

        It must have no jobs or members, because a later project of that name would inherit them.
        """
        view = self.one(name)
        self.principal.audit(project=name)
        members = [user.name for user in self._store.accounts.users() if name in user.projects]
        if name == DEFAULT_PROJECT:
            raise RefusedError("project_in_use", f"the project {name} always exists")
        if view.jobs or members:
            what = (
                "jobs; delete them"
                if view.jobs
                else f"the members {', '.join(members[:10])}; change their projects"
            )
            raise RefusedError("project_in_use", f"project {name} still has {what} first")
        self._store.projects.remove(name)
        # Start the next reconciler pass now, so that it schedules without this project.
        self._wake.set()
