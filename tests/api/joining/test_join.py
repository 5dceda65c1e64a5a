"""`keepstep join` against a real server with TLS, up to the start of Ray. The server has 127.0.0.2, and the machine 127.0.0.1."""

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

from api.joining import join_client, protocol
from api.joining.gate import JoinGate
from api.joining.join_client import PinnedServer
from api.joining.protocol import parse_token
from api.rest import openapi
from api.server.app import create_app
from api.server.port_security import ensure_certificate
from api.server.serve import _tls_options
from keepstep.client.errors import SettingsError
from orchestrator.cluster.processes.cluster_record import ClusterRecord
from orchestrator.cluster.processes.ray_node import MachineOptions
from orchestrator.errors import RefusedError
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.settings import load_server_settings
from orchestrator.storage.checks import MARKERS_FOLDER
from tests.api.cli.calls import keepstep
from tests.api.conftest import TOKEN, NoCluster, Running, serving_at

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_refusal_delay")]
HOST, RAY_TOKEN = "127.0.0.2", "5ec2e7" * 10


class TwoNodes(NoCluster):
    def nodes(self) -> tuple[Node, ...]:
        living = Node("ab12", "taken", "127.0.0.3", NodeState.READY, 1, 0, 1, 1, 0, 1)
        return living, replace(living, id="cd34", name="rebooted", address="127.0.0.1", state=NodeState.UNREACHABLE)


@pytest.fixture
def cluster() -> NoCluster:
    return TwoNodes()


@dataclass
class Site:
    """``head``: listens in the place of Ray. ``folder``: the machine's state folder."""

    url: str
    gate: JoinGate
    admin: httpx.Client
    head: socket.socket
    folder: Path

    @property
    def token(self) -> str:
        return self.gate.invite()["token"]

    def audit(self, action: str) -> list[tuple[str, int, str]]:
        entries = self.admin.get("/api/v1/audit", params={"action": action}).json()["items"]
        return [(entry["target"], entry["status"], entry["detail"]) for entry in entries]

    def refusal(self, token: str, *options: str, url: str = "") -> str:
        """Return the errors of a join, which must fail without a trace."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "execve", lambda *_: pytest.fail("it has joined"))
            done = keepstep("join", url or self.url, "--token", token, "--gpus", "0", "--state-dir", str(self.folder), *options)
        assert (done.returncode, done.stdout, self.folder.exists()) == (2, "", False)
        assert token[-20:] not in done.stderr
        return done.stderr.removeprefix("checking this machine ...\n")


@pytest.fixture
def site(server: Running, tmp_path: Path) -> Iterator[Site]:
    settings = ensure_certificate(load_server_settings(tmp_path, host="first.test"))
    Path(settings.storage, MARKERS_FOLDER).mkdir(parents=True, exist_ok=True)
    with socket.create_server((HOST, 0)) as listener, socket.create_server((HOST, 0)) as head:
        url = f"https://{HOST}:{listener.getsockname()[1]}"
        embedded = ClusterRecord("id", f"{HOST}:{head.getsockname()[1]}", RAY_TOKEN, "", 1)
        gate = JoinGate(settings, server.control, url, lambda: embedded)
        app = create_app(server.control, TOKEN, join_gate=gate)
        with (
            serving_at(listener, app, **_tls_options(settings)),
            httpx.Client(base_url=url, headers=server.http.headers, verify=False, trust_env=False, timeout=60) as admin,
        ):
            yield Site(url, gate, admin, head, tmp_path / "node")


def test_one_token_admits_many_machines_without_a_proxy(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    invitation = site.admin.post("/api/v1/join-tokens", json=openapi.BODIES["InvitationRequest"]).json()
    assert invitation["command"] == f"keepstep join {site.url} --token {invitation['token']}"
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    for machine in (MachineOptions(gpus=0, name="rebooted", labels={"rack": "1"}), MachineOptions("127.0.0.4", gpus=0, name="new")):
        member = join_client.request_membership(site.url, invitation["token"], machine)
        join_client.save_membership(site.folder, member)
        assert (join_client.load_membership(site.folder).machine, member.ray_token) == (machine, RAY_TOKEN)
    assert (site.folder / "membership.json").stat().st_mode & 0o077 == 0
    assert site.audit("NodeJoin") == [(name, 200, "passed all checks") for name in ("new", "rebooted")]
    assert os.listdir(Path(member.storage, MARKERS_FOLDER)) == []


def test_a_join_token_only_joins_and_ends_with_its_admin(site: Site) -> None:
    def post(path: str, token: str) -> httpx.Response:
        return site.admin.post(path, headers={"Authorization": f"Bearer {token}"})

    ann = site.admin.post("/api/v1/users", json={"name": "ann", "role": "admin"}).json()
    token = post("/api/v1/join-tokens", ann["token"]).json()["token"]
    assert post(protocol.FACTS, token).status_code == 200
    assert {post(f"/api/v1/{path}", token).status_code for path in ("join-tokens", "jobs", "tokens", "login-links")} == {401}
    assert {post(path, other).status_code for path in protocol.PATHS for other in (TOKEN, "x")} == {401}
    site.admin.delete(f"/api/v1/tokens/{ann['token_id']}").raise_for_status()
    assert "has ended with the rights of the admin" in site.refusal(token)


def test_a_wrong_or_expired_token_is_refused_and_recorded(site: Site) -> None:
    expired = parse_token(site.gate.invite(-1)["token"])
    assert expired is not None
    assert "the join token expired at" in site.refusal(expired.text)
    extended = replace(expired, expires_at=expired.expires_at + 9999)
    assert site.refusal(extended.text) == "error: the join token is wrong; run `keepstep node add` on the server, and copy the whole line\n"
    assert "is cut off" in site.refusal(site.token[:-1])
    assert [detail[:22] for _, _, detail in site.audit("LoginFailed")] == ["the join token is wron", "the join token expired"]


def test_the_token_goes_only_to_the_pinned_server(site: Site, server: Running) -> None:
    token = parse_token(site.token)
    assert token is not None
    assert "does not match the token" in site.refusal(replace(token, pin="0" * 64).text)
    assert site.audit("LoginFailed") == []  # the server would have refused it
    assert "must have the form https://" in site.refusal(token.text, url=server.address)
    assert "does not answer like a KeepStep server" in site.refusal(token.text, url=server.address.replace("http", "https"))
    assert "cannot connect to port 1 of" in site.refusal(token.text, url=f"https://{HOST}:1")


def test_a_refused_join_reports_all_failed_checks_together(site: Site, tmp_path: Path) -> None:
    site.head.close()
    (tmp_path / "storage" / MARKERS_FOLDER).rmdir()  # a bare mount point
    problem = json.loads(site.refusal(site.token, "--name", "taken", "--json"))
    assert [error["field"] for error in problem["errors"]] == ["ports", "storage", "name"]
    assert site.audit("NodeJoin") == [("taken", 409, "failed checks: name, ports, storage")]
    assert os.listdir(tmp_path / "storage") == []
    assert "in the cluster already, as node taken" in site.refusal(site.token, "--address", "127.0.0.3")
    assert "address: this machine cannot reach" in site.refusal(site.token, "--address", "203.0.113.77")


def test_the_server_connects_only_to_its_caller(site: Site) -> None:
    server = PinnedServer(site.url, site.token)
    with socket.create_server(("127.0.0.9", 0)) as other:
        for address, text in (("127.0.0.9", "without NAT"), ("127.0.0.1", "the server cannot connect to port")):
            request = protocol.JoinRequest(name="new", address=address, ports=[other.getsockname()[1]], failed_checks=[])
            verdict = server.post(protocol.JOIN, request, protocol.JoinVerdict)
            assert (verdict.ray_token, text in verdict.problems[0]) == (None, True)
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


def test_only_an_open_cluster_with_tls_admits_machines(server: Running, tmp_path: Path) -> None:
    cases: dict[str, dict[str, Any]] = {
        "keepstep up --host ADDRESS": {},
        "existing Ray cluster": {"host": "first.test", "ray_address": "other:6379"},
        "needs TLS": {"host": "first.test"},
    }
    for text, settings in cases.items():
        with pytest.raises(RefusedError, match=text):
            JoinGate(load_server_settings(tmp_path, **settings), server.control, "", lambda: None).invite()
    assert server.http.post(protocol.JOIN).json()["code"] == "cannot_join"
    assert "keepstep up --host ADDRESS" in keepstep("node", "add").stderr


@pytest.mark.exhaustive
def test_a_member_waits_without_server_or_secrets_and_runs_once(tmp_path: Path) -> None:
    words = ["join", "--state-dir", str(tmp_path)]
    assert "has not joined a cluster" in keepstep(*words).stderr
    assert "URL: is missing" in keepstep(*words, "--cpus", "1").stderr
    join_client.save_membership(
        tmp_path, join_client.StoredMembership(head="127.0.0.1:1", ray_token=RAY_TOKEN, storage="", machine=MachineOptions())
    )
    secrets = dict.fromkeys(("KEEPSTEP_JOIN_TOKEN", "KEEPSTEP_TOKEN", "KEEPSTEP_SECRETS_KEY", "KEEPSTEP_DATABASE_URL"), "secret")
    command = [sys.executable, "-m", "keepstep.cli.main", *words]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=os.environ | secrets) as process:
        try:
            assert process.stderr is not None
            assert process.stderr.readline().startswith("waiting for the cluster")
            assert not secrets.keys() & psutil.Process(process.pid).environ()
            assert "already runs" in keepstep(*words, f"https://{HOST}:1").stderr
        finally:
            process.terminate()
    assert process.returncode == 0


def test_a_machine_does_not_continue_as_another_one_that_shares_its_home(tmp_path: Path) -> None:
    own = join_client.StoredMembership(head="127.0.0.1:1", ray_token=RAY_TOKEN, storage="", machine=MachineOptions())
    for changed in ("host_name", "machine_id"):
        join_client.save_membership(tmp_path, own.model_copy(update={changed: "new"}))
        assert join_client.load_membership(tmp_path).head == own.head
    join_client.save_membership(tmp_path, own.model_copy(update={"host_name": "gpu-7", "machine_id": "other"}))
    with pytest.raises(SettingsError, match="belongs to the machine gpu-7"):
        join_client.load_membership(tmp_path)
