"""The principal on its way from the login to the use cases."""

from importlib.resources import files
from pathlib import Path

from orchestrator.accounts.principal import SERVER, Principal, ScopedService
from tests.api.conftest import Running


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
    assert routes
    assert [file.name for file in routes if "app.state" in file.read_text()] == []
