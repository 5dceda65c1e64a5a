"""Tokens and targets stay linked to their creator through expiry, demotion and slow requests."""

from __future__ import annotations

from collections.abc import Sized

import pytest
from sqlalchemy import Engine, event

from orchestrator.adapters.db.repositories.accounts import SqlAccounts
from orchestrator.adapters.db.repositories.notifications import SqlOutbox
from orchestrator.core.access.permissions import UserRole
from orchestrator.core.nodes.records import DAY
from orchestrator.core.notifications.receivers import NotificationReceiver
from orchestrator.errors import ForbiddenError
from orchestrator.services.accounts.users import UserService
from tests.simulation.clock import SimClock


class People:
    """``ada`` acts with an admin's token that lasts a day."""

    def __init__(self, engine: Engine) -> None:
        self.clock, self.outbox = SimClock(), SqlOutbox(engine)
        self.users = UserService(SqlAccounts(engine), self.clock)
        _, self.token, secret = self.users.add("ada", UserRole.ADMIN, (), 1)
        self.ada = self.signed_in(secret)

    def signed_in(self, secret: str) -> UserService:
        return self.users.acting_for(self.users.by_secret(secret))

    def add_target(self) -> None:
        self.outbox.add_target(NotificationReceiver("hook", "*", (), "https", "sealed", 1.0, created_with=self.token.id))


@pytest.mark.parametrize("created", ["target", "token"])
def test_an_expired_token_still_leads_to_what_it_created(engine: Engine, created: str) -> None:
    people = People(engine)
    people.users.add("bob", UserRole.VIEWER, (), 1)
    if created == "target":
        people.add_target()
    else:
        people.ada.add_token("bob", "gift", 365)
    people.clock.at += 100 * DAY
    people.users.add_token("bob", "new", 1)
    people.users.remove("ada")
    assert ([token.name for token in people.users.tokens()], people.outbox.receivers()) == (["new"], [])


def test_a_former_admin_loses_the_time_that_they_gave_themselves(engine: Engine) -> None:
    people = People(engine)
    people.add_target()
    people.signed_in(people.ada.add_token(None, "long", 365)[1]).add_token(None, "longer", 3650)
    people.users.change("ada", UserRole.OPERATOR, None)
    assert [token.expires_at for token in people.users.tokens()] == [people.token.expires_at] * 3
    assert len(people.outbox.receivers()) == 1


@pytest.mark.parametrize("how", ["revoke", "demote"])
def test_a_request_that_began_earlier_creates_nothing(engine: Engine, how: str) -> None:
    people = People(engine)
    if how == "revoke":
        people.users.revoke(people.token.id)
    else:
        people.users.change("ada", UserRole.VIEWER, None)
    for create in (people.add_target, lambda: people.ada.add_token(None, "late", 9), lambda: people.ada.add("eve", UserRole.ADMIN, (), 9)):
        with pytest.raises(ForbiddenError, match="during this request"):
            create()


def test_a_request_that_began_earlier_cannot_undo_a_demotion(engine: Engine) -> None:
    people = People(engine)
    people.users.change("ada", UserRole.VIEWER, None)
    with pytest.raises(ForbiddenError, match="during this request"):
        people.ada.change("ada", UserRole.ADMIN, None)


def test_more_tokens_than_a_statement_has_parameters_still_end(engine: Engine) -> None:
    people = People(engine)
    for _ in range(30):
        people.ada.add_token(None, "brief", 1e-9)

    @event.listens_for(engine, "before_cursor_execute", named=True)
    def limit_parameters(parameters: Sized, **_: object) -> None:
        assert len(parameters) < 30  # SQLite allows 32,766 by default, and PostgreSQL 65,535

    people.users.change("ada", UserRole.VIEWER, None)
    people.users.revoke(people.token.id)
    assert people.users.tokens() == []
