"""The principal on its way from the login to the use cases."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

from orchestrator.accounts.principal import SERVER, Principal, ScopedService
from tests.api.conftest import Running


def test_every_use_case_acts_for_the_principal_of_its_own_request(server: Running) -> None:
    both = [server.control.use_cases(Principal(user, user)) for user in ("ann", "bob")]
    users = [{part.principal.user for part in (here.jobs, here.queries, here.nodes, here.costs)} for here in both]
    assert (users, server.control.services.jobs.principal) == ([{"ann"}, {"bob"}], SERVER)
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
