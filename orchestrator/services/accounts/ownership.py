"""Who may use a bundle or an upload: whoever sent it, and the projects whose jobs have used it.

Their names come from their content, and appear in logs and chats. So knowing a name is not enough.
Nor is an upload's manifest: until users have sent every part, they are only senders, who may
continue the upload but not use it.
"""

from __future__ import annotations

from collections.abc import Collection

from keepstep.client.transfer.upload_manifest import SCHEME
from orchestrator.adapters.db.repositories.projects import SqlProjects
from orchestrator.core.access.permissions import Permission
from orchestrator.core.spec.job_spec import JobSpec
from orchestrator.errors import ForbiddenError
from orchestrator.principal import ScopedService

SENDER_PREFIX = "sender:"


def list_upload_ids(spec: JobSpec) -> dict[str, str]:
    """Return the ids of the uploads among a job's inputs, by the name of the input."""
    return {
        name: url.removeprefix(SCHEME)
        for name, url in spec.inputs.items()
        if isinstance(url, str) and url.startswith(SCHEME)
    }


class OwnershipService(ScopedService):
    """Tracks who may use each bundle and upload.

    An item is the sha256 of a bundle or the id of an upload.

    Every method can raise Unavailable.
    """

    def __init__(self, store: SqlProjects) -> None:
        self._store = store

    def _list_owner_names(self, permission: Permission) -> set[str] | None:
        """Return the owners whose items the principal has this permission for.

        These are the user and their projects. None means all owners.
        """
        projects = self.principal.list_permitted_projects(permission)
        if projects is None:
            return None
        return {f"user:{self.principal.user}", *(f"project:{name}" for name in projects)}

    def record_content_sent(self, item: str) -> None:
        """Note that the principal has proved to have the content."""
        if self._list_owner_names(Permission.RUN) is not None:  # else they may use all items
            self._store.add_owner([item], f"user:{self.principal.user}")

    @property
    def _sender_name(self) -> str:
        return SENDER_PREFIX + self.principal.user

    def record_manifest_sent(self, upload_id: str) -> None:
        """Note that the principal has sent the manifest of an upload."""
        if not self.may_use(upload_id):
            self._store.add_owner([upload_id], self._sender_name)

    def may_send(self, upload_id: str) -> bool:
        return self.may_use(upload_id) or self._sender_name in self._store.owners(upload_id)

    def unproven_sender(self, upload_id: str) -> str | None:
        """Return the user's name if they must still prove that they have the upload's content."""
        return None if self.may_use(upload_id) else self.principal.user

    def add_project_as_owner(self, spec: JobSpec, project: str) -> None:
        """Make a project an owner of the bundle and the uploads that its new job uses."""
        self._store.add_owner(
            filter(None, (spec.bundle, *list_upload_ids(spec).values())), f"project:{project}"
        )

    def may_use(self, item: str) -> bool:
        owner_names = self._list_owner_names(Permission.RUN)
        return owner_names is None or not owner_names.isdisjoint(self._store.owners(item))

    def visible(self) -> Collection[str] | None:
        """Return the items that the principal may see; None: all."""
        owner_names = self._list_owner_names(Permission.VIEW)
        return (
            None if owner_names is None else self._store.items_of({*owner_names, self._sender_name})
        )

    def require_sole_owner(self, item: str, is_complete: bool) -> None:
        """Raise ForbiddenError if the principal may not delete an item, because others own it too.

        Someone who only began to send an upload that is now complete can neither delete it nor
        prevent its deletion.
        """
        # The principal acts for these owners: the user and their projects. None means all owners.
        owner_names = self._list_owner_names(Permission.RUN)
        if owner_names is None:
            return
        # The store also lists the senders of an upload as owners, with SENDER_PREFIX in their
        # names.
        others = self._store.owners(item) - owner_names - {self._sender_name}
        if is_complete:
            others = {owner for owner in others if not owner.startswith(SENDER_PREFIX)}
        if others or (is_complete and not self.may_use(item)):
            raise ForbiddenError(
                f"{item} also belongs to other users or projects, so only an admin may delete it"
            )

    def forget(self, item: str) -> None:
        self._store.forget([item])
