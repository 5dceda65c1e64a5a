"""The principal on its way from the login to the use cases and the cache of polls."""

from __future__ import annotations

import asyncio
from importlib.resources import files
from pathlib import Path

from starlette.responses import HTMLResponse
from starlette.types import Message, Receive, Scope, Send

from api.pages.polling import PollCache
from api.pages.rendering import POLL
from api.security import auth
from orchestrator.principal import SERVER, Principal, ScopedService
from tests.api.conftest import Running
from tests.simulation.clock import SimClock


def test_every_use_case_acts_for_the_principal_of_its_own_request(server: Running) -> None:
    both = [server.control.use_cases(Principal(user, user)) for user in ("ann", "bob")]
    users = [{part.principal.user for part in (here.jobs, here.queries, here.nodes, here.costs)} for here in both]
    assert (users, server.control.service.principal) == ([{"ann"}, {"bob"}], SERVER)
    assert not hasattr(both[0].queries, "save_update")


def list_acting_users(holder: object) -> set[str]:
    users = set()
    for part in vars(holder).values():
        if isinstance(part, ScopedService):
            users.add(part.principal.user)
            users.update(list_acting_users(part))
    return users


def test_the_parts_of_a_use_case_act_for_its_principal(server: Running) -> None:
    assert list_acting_users(server.control.use_cases(Principal("ann", "ann"))) == {"ann"}
    assert list_acting_users(server.control) == {SERVER.user}


def test_no_route_reaches_around_its_use_cases() -> None:
    """An import contract keeps routes from the database. The application's state would be another way there."""
    routes = [file for package in ("api.rest.routes", "api.pages.routes") for file in Path(str(files(package))).glob("*.py")]
    assert len(routes) > 15
    assert [file.name for file in routes if "app.state" in file.read_text()] == []


def test_only_polls_of_the_same_user_share_an_answer() -> None:
    async def page(scope: Scope, receive: Receive, send: Send) -> None:
        await HTMLResponse(auth.get_principal(scope).actor)(scope, receive, send)

    cache, sent = PollCache(page, SimClock()), list[Message]()

    async def send(message: Message) -> None:
        sent.append(message)

    poll = {"type": "http", "method": "GET", "path": "/jobs", "query_string": b"", "headers": [(POLL.lower().encode(), b"1")]}
    for principal in (Principal("ann", "first"), Principal("bob", "second"), Principal("ann", "third")):
        asyncio.run(cache(poll | {auth.PRINCIPAL: principal}, asyncio.Queue().get, send))
    assert [message["body"] for message in sent if "body" in message] == [b"first", b"second", b"first"]
