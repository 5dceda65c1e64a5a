"""Every role against every route, of the API and of the pages. The expected answers are written here, apart from the server's table."""

import re
from collections.abc import Iterator

import pytest

from api.pages import app as pages
from api.security import auth, permissions
from tests.api.conftest import Running
from tests.api.security.conftest import Team

ROLES = ("viewer", "submitter", "operator", "admin")
PATH_PARAMETERS = {"action": "pin", "sha256": "a" * 64, "name": "x", "token_id": "x", "exec_id": "x"}
NODE_VERBS = ("cordon", "drain", "uncordon", "check", "clear")


def routes(server: Running, of_pages: bool) -> Iterator[tuple[str, str]]:
    if of_pages:
        found = [(method, route.path) for router in pages.ROUTERS for route in router.routes for method in route.methods]
        yield from (
            (method, path.replace("{action}", verb)) for method, path in found for verb in NODE_VERBS[: 5 if "{action}" in path else 1]
        )
    else:
        paths = server.http.get("/openapi.json").json()["paths"]
        yield from ((method.upper(), path) for path, calls in paths.items() for method in calls if path not in auth.OPEN_PATHS)


def lowest_role(method: str, template: str) -> str:
    path = template.removeprefix("/api/v1")
    changes = method not in ("GET", "HEAD") or (
        path == template and re.search(r"/(submit|retry|cancel|suspend|resume|drill|delete|delete-checkpoints|limit)$", path)
    )
    if re.match("/(users|audit|admin|join-tokens)", path) or (path.startswith("/projects") and changes):
        return "admin"
    if path == "/metrics" or re.match("/nodes/[^/]+/|/cluster/", path):
        return "operator"
    if "/execs" in path or path.startswith(("/bundles", "/targets")) or (changes and not re.match("/(tokens|login-links|logout)", path)):
        return "submitter"
    return "viewer"


def expected_access(role: str, method: str, template: str, is_foreign: bool) -> str:
    if ROLES.index(role) < ROLES.index(lowest_role(method, template)):
        return "forbidden"
    if not (is_foreign and "{ref}" in template) or role == "admin":
        return "allowed"
    if role != "operator":
        return "hidden"
    return "allowed" if lowest_role(method, template) == "viewer" or re.search("/(cancel|suspend|resume)$", template) else "forbidden"


@pytest.mark.slow
@pytest.mark.parametrize("of_pages", [False, True], ids=["api", "pages"])
@pytest.mark.parametrize("role", ROLES)
def test_each_route_gives_each_role_exactly_its_access(team: Team, role: str, of_pages: bool) -> None:
    client = team.add("ann", role, "own")
    team.add("bob", "viewer", "foreign")
    jobs = {project: team.server.submit(project=project, name=f"{project}-secret")["id"] for project in ("own", "foreign")}
    browser, wrong = team.browser("ann"), []
    csrf = re.findall(r'name="csrf" value="(\w+)"', browser.get("/jobs").text)[0]
    listed = [(method, template) for method, template in routes(team.server, of_pages) if template != "/logout"]
    assert len(listed) > 30
    for method, template, project in ((*route, project) for route in listed for project in jobs if project == "own" or "{ref}" in route[1]):
        path = re.sub(
            r"\{(\w+)(:\w+)?\}", lambda match, job=jobs[project]: job if match[1] == "ref" else PATH_PARAMETERS.get(match[1], "1"), template
        )
        assert permissions.find_access_rule(method, path).is_listed, template
        if of_pages:
            fields = {"drill": {"fault": "kill"}, "limit": {"max_cost": "5"}}.get(path.rpartition("/")[2], {"stage": "edit"})
            answer = browser.request(method, path, data={"csrf": csrf} | fields)
        else:
            body = {"fault": "kill"} if path.endswith("drills") else {"set": {"max_cost": None}} if template.endswith("{ref}") else {}
            answer = client.request(
                method, team.server.address + path, json=body, params={"path": "x"} if "/files/download" in path else {}
            )
        hidden = answer.status_code == 404 and "o job has the id" in answer.text
        found = "forbidden" if answer.status_code == 403 else "hidden" if hidden else "allowed"
        leaks = role in ("viewer", "submitter") and "foreign-secret" in answer.text
        if found != expected_access(role, method, template, project == "foreign") or leaks or answer.status_code in (401, 500):
            wrong.append(f"{method} {template} for a job of {project}: {answer.status_code} {answer.text[:150]}")
    assert wrong == []


@pytest.mark.parametrize(
    "path", ["/api/v1/audit%0A", "/api/v1/audit/", "/api/v1//audit", "/audit%0A", "/api/v1/jobs/../audit", "/audit/export%0A"]
)
def test_no_spelling_of_a_path_gets_around_the_table(team: Team, path: str) -> None:
    assert team.add("ann", "operator").get(team.server.address + path).status_code in (403, 404)
