"""Who may use a bundle: whoever sent it, and the projects whose jobs have used it.

Its name comes from its content, and appears in logs and chats. So knowing a name is not enough.
The uploads of release 0.3 keep the owners that they had.
"""

from orchestrator.accounts.model import Permission
from orchestrator.accounts.principal import ScopedService
from orchestrator.accounts.store import SqlProjects
from orchestrator.jobs.spec.job_spec import JobSpec


class OwnershipService(ScopedService):
    """Tracks who may use each bundle and upload.

    An item is the sha256 of a bundle or the id of an upload.

    Every method can raise Unavailable.
    """

    def __init__(self, store: SqlProjects) -> None:
        self._store = store

    def add_sender_as_owner(self, item: str) -> None:
        """Note that the principal has proved to have the content."""
        if not self.principal.is_admin:  # admins may use all items
            self._store.add_owner(item, f"user:{self.principal.user}")

    def add_project_as_owner(self, spec: JobSpec, project: str) -> None:
        """Make a project an owner of the bundle that its new job uses."""
        if spec.bundle:
            self._store.add_owner(spec.bundle, f"project:{project}")

    def may_use(self, item: str) -> bool:
        projects = self.principal.list_permitted_projects(Permission.RUN)
        if projects is None:  # all projects
            return True
        owners = {f"user:{self.principal.user}", *(f"project:{name}" for name in projects)}
        return not owners.isdisjoint(self._store.owners(item))
