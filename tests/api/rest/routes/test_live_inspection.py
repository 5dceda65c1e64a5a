"""Requests for stacks and commands that cannot be served."""

from tests.api.conftest import Running


def test_bad_requests_name_their_problem(server: Running) -> None:
    url = f"/api/v1/jobs/{server.submit()['id']}"
    assert server.http.get(f"{url}/stacks").json()["code"] == "job_not_running"
    assert server.http.post(f"{url}/execs", json={}).json()["code"] == "job_not_running"
    for exec_id in ("x", f"1-0-{'0' * 32}"):
        assert server.http.get(f"{url}/execs/{exec_id}").json()["code"] == "exec_not_found"
    for path, body, field in (
        ("execs", {"command": ["a\0"]}, "command"),
        ("execs", {"command": ["a" * 20_000]}, "command"),
        ("execs", {"terminal": {"rows": 1, "columns": 70_000}}, "terminal.columns"),
        ("execs", {"port": 70_000}, "port"),
        ("execs", {"port": 80, "command": ["ls"]}, "port"),
        ("execs/x", {"data": "é"}, "data"),
    ):
        assert [error["field"] for error in server.http.post(f"{url}/{path}", json=body).json()["errors"]] == [field]
