"""The client's methods for the targets of notifications."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from keepstep.client.resources.base import PAGE, BaseClient, resource_path

if TYPE_CHECKING:
    from keepstep.schemas import NewTarget, Target, TargetTest


class TargetClient(BaseClient):
    """Manages the targets of notifications.

    Operators and admins manage all targets, and other users those for their own jobs.
    """

    def targets(self) -> Sequence[Target]:
        """Return all targets, with when each last failed and why."""
        return [*self._server.iter_items("/targets", limit=PAGE)]

    def add_target(
        self, name: str, project: str | None, url: str, events: Sequence[str] = ()
    ) -> NewTarget:
        """Send the notifications of a project, of all ("*") or of your jobs (None) to ``url``.

        No ``events``: all. The answer has a webhook's signing secret.
        """
        return cast(
            "NewTarget",
            self._server.post(
                "/targets", {"name": name, "project": project, "url": url, "events": [*events]}
            ),
        )

    def test_target(self, name: str) -> TargetTest:
        """Send a test notification, and return whether the target accepted it."""
        return cast("TargetTest", self._server.post(f"{resource_path('targets', name)}/test"))

    def remove_target(self, name: str) -> None:
        self._server.delete(resource_path("targets", name))
