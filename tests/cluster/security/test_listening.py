"""Every port that listens while a job of two nodes runs, and what a stranger can do there."""

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import grpc
import httpx
import psutil
import pytest
from torch.distributed import TCPStore

from keepstep.launcher.store_gate import STORE_HOST
from orchestrator.cluster.processes import cluster_record, embedded_cluster
from tests.cluster.conftest import SCRIPTS, Server, agent_of, wait_for
from tests.cluster.inspecting import LOOPBACK, listening_ports
from tests.users import needs_root
from workers.replication.peer_port import GREETING, NONCE, PROOF
from workers.system.ray_tls import issue_pem

pytestmark = pytest.mark.cluster

RAY_CALLS = {  # a call that each kind of Ray's services has; without a token it is refused before it is read
    "GCS": "/ray.rpc.InternalKVGcsService/InternalKVKeys",
    "raylet": "/ray.rpc.NodeManagerService/GetNodeStats",
    "object manager": "/ray.rpc.ObjectManagerService/Pull",
    "worker": "/ray.rpc.CoreWorkerService/GetCoreWorkerStats",
}
NOT_SERVED = {grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED}
GARBAGE = (b"", b"\0" * 8, b"\xff" * 4096, b"GET / HTTP/1.0\r\n\r\n")


def call_without_token(port: int, pem: bytes) -> dict[grpc.StatusCode, str]:
    """Call each of Ray's services with only a certificate. Return the details by status."""
    answers = {}
    with grpc.secure_channel(f"127.0.0.1:{port}", grpc.ssl_channel_credentials(pem, pem, pem)) as channel:
        for service, call in RAY_CALLS.items():
            try:
                channel.unary_unary(call)(b"", timeout=5)
                answers[grpc.StatusCode.OK] = service
            except grpc.RpcError as error:
                answers[error.code()] = f"{service}: {error.details()}"
    return answers


def assert_ray_refuses(command: str, port: int, pem: bytes) -> None:
    """The port must ask for a token, or close without having served a call. Ray starts and ends idle workers at any time."""
    answers = {}

    def refuses_or_is_closed() -> bool:
        answers.update(call_without_token(port, pem))
        assert answers.keys() <= {grpc.StatusCode.UNAUTHENTICATED, *NOT_SERVED}, "it takes calls without a token"
        is_open = any(one.status == psutil.CONN_LISTEN and one.laddr.port == port for one in psutil.net_connections("tcp"))
        return grpc.StatusCode.UNAUTHENTICATED in answers or not is_open

    try:
        wait_for("it asks for a token", refuses_or_is_closed)
    except AssertionError as error:
        pytest.fail(f"{command} answered {answers} at port {port}: {error}")


def read_command(process: psutil.Process) -> str:
    try:
        return " ".join(process.cmdline())
    except psutil.NoSuchProcess:
        return f"the ended process {process.pid}"


def send_garbage(port: int) -> None:
    """What another program of the job's user may send to a port of the ranks."""
    for words in GARBAGE:
        with socket.create_connection(("127.0.0.1", port), timeout=5) as line:
            line.sendall(words)


@contextmanager
def corrupting_stores(stores: list[TCPStore], first: int, last: int) -> Iterator[None]:
    """Write nonsense over whatever ranks say to each other from step ``first`` to ``last``."""
    end = threading.Event()

    def plant() -> None:
        while not end.wait(0.005):
            for store in stores:
                for step in range(first - first % 64, last, 64):
                    store.set(f"keepstep/every/{step}", "nonsense")

    thread = threading.Thread(target=plant)
    thread.start()
    try:
        yield
    finally:
        end.set()
        thread.join()


@needs_root
@pytest.mark.slow
def test_the_cluster_holds_the_guards_of_the_servers_port(server: Server) -> None:
    cluster = embedded_cluster.find_cluster(server.state_dir)
    assert cluster is not None
    assert len(cluster_record.list_guard_holders(cluster)) == 1


def greets_like_an_agent(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=5) as connection, connection.makefile("rb") as stream:
        connection.sendall(GREETING + bytes(NONCE))
        return len(stream.read(NONCE + PROOF)) == NONCE + PROOF
    return False


@pytest.mark.slow
def test_every_port_is_on_loopback_and_refuses_or_survives_strangers(server: Server) -> None:
    job = server.submit({"train.py": (SCRIPTS / "trains.py").read_text()}, checkpoint={})
    server.start_monitor("local-1")
    job.wait_step(5)
    ranks, gloo, stores = {job.pid(0), job.pid(1)}, [], []
    agents, peer_ports = {agent_of(pid).pid for pid in ranks}, []
    agents_pem = issue_pem(json.loads((server.state_dir / "cluster.json").read_text())["token"])
    for address, port, process in listening_ports(server):
        command = read_command(process)
        if address == STORE_HOST:  # only a store's gate can connect there
            with pytest.raises(TimeoutError):
                socket.create_connection((address, port), timeout=0.2)
            continue
        assert address in LOOPBACK, f"{command} listens at {address}:{port}, which other machines reach"
        if "keepstep/launcher/start.py" in command:
            (gloo if process.pid in ranks else stores).append(port)
        elif " up " in command:
            assert httpx.get(f"http://127.0.0.1:{port}/api/v1/jobs").status_code == httpx.codes.UNAUTHORIZED
        elif process.pid in agents and greets_like_an_agent(port):  # it has a token of its own
            peer_ports.append(port)
        else:
            assert_ray_refuses(command, port, agents_pem)
    assert (len(gloo), len(stores), len(peer_ports)) == (2, 2, 2)  # a store for this generation, and one for the next
    for port in gloo + stores + peer_ports:
        send_garbage(port)
    reached = job.get()["step"]
    with corrupting_stores([TCPStore("127.0.0.1", port, is_master=False) for port in stores], reached, reached + 400):
        job.wait_step(reached + 300)
    job.let_finish()
    assert job.wait()["state"] == "SUCCEEDED"
    assert job.items("incidents") == []
