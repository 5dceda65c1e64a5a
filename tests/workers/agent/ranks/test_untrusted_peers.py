"""Other users and machines cannot pose as a rank. The untrusted peers are real processes of the user ``nobody``."""

import asyncio
import os
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from keepstep.common.untrusted_peers import (
    MAX_NOTES,
    describe_untrusted_peer,
    report_untrusted_peer,
    report_untrusted_peers_at,
    set_trusted_peers,
)
from keepstep.launcher.store_gate import STORE_HOST
from keepstep.protocol.notes import read_notes
from keepstep.protocol.report import Source
from keepstep.system import tcp_sockets
from keepstep.system.tcp_sockets import to_endpoint, was_reset
from tests.users import NOBODY, needs_root
from tests.workers.local_ranks import LocalRanks, ranked
from workers.contract.agent_messages import LaunchOrder, RestoreOrder

pytestmark = needs_root

# The interpreter may lie where only root can read, so programs import first and give up their rights afterwards.
BECOME_NOBODY = f"import os, encodings.idna; os.setgroups([]); os.setgid({NOBODY}); os.setuid({NOBODY})"
CONNECTS = f"""
import socket, sys
{BECOME_NOBODY}
line = socket.create_connection((sys.argv[1], int(sys.argv[2])))
print(flush=True)
sys.stdin.read()
"""


@contextmanager
def connected_as_nobody(host: str, port: int, *before: str) -> Iterator[None]:
    command = [*before, sys.executable, "-S", "-c", CONNECTS, host, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline()
        yield


def describe_if_untrusted(shm: Path, connection: socket.socket) -> str | None:
    return describe_untrusted_peer(shm, to_endpoint(connection.getsockname()), to_endpoint(connection.getpeername()))


@pytest.mark.parametrize("sock_diag", [True, False], ids=["netlink", "tables in /proc"])
@pytest.mark.parametrize(("listens", "host"), [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1")])
def test_a_connection_of_another_user_is_recognized(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sock_diag: bool, listens: str, host: str
) -> None:
    if ":" in listens and not Path("/proc/net/if_inet6").exists():
        pytest.skip("this machine has no IPv6")
    if not sock_diag:
        monkeypatch.setattr(tcp_sockets, "_has_sock_diag", lambda: False)
    with socket.socket(socket.AF_INET6 if ":" in listens else socket.AF_INET) as listener:
        listener.bind((listens, 0))
        listener.listen()
        port = listener.getsockname()[1]
        with socket.create_connection((host, port)), listener.accept()[0] as ours:
            assert describe_if_untrusted(tmp_path, ours) is None
        with connected_as_nobody(host, port):
            theirs = listener.accept()[0]
            assert describe_if_untrusted(tmp_path, theirs) == f"user {NOBODY} of this machine"
        with theirs:
            assert describe_if_untrusted(tmp_path, theirs) == ""  # the kernel shows a closed socket as root's


@pytest.fixture
def other_machine() -> Iterator[tuple[str, str, tuple[str, ...]]]:
    """Our address, its address, and the words that run a command there."""
    name, network = f"ks{os.getpid()}", f"10.213.{os.getpid() % 250}"
    if subprocess.run(f"ip netns add {name}", shell=True, check=False, capture_output=True).returncode:
        pytest.skip("cannot create a network namespace")
    try:
        link = f"ip link add {name} type veth peer name eth0 netns {name} && ip addr add {network}.1/24 dev {name} && ip link set {name} up"
        subprocess.run(f"{link} && ip -n {name} addr add {network}.2/24 dev eth0 && ip -n {name} link set eth0 up", shell=True, check=True)
        yield f"{network}.1", f"{network}.2", ("ip", "netns", "exec", name)
    finally:
        subprocess.run(["ip", "netns", "delete", name], check=True)


@pytest.mark.slow
def test_only_the_machines_of_the_job_may_connect(tmp_path: Path, other_machine: tuple[str, str, tuple[str, ...]]) -> None:
    ours, theirs, there = other_machine
    with (
        socket.create_server((ours, 0)) as listener,
        connected_as_nobody(ours, listener.getsockname()[1], *there),
        listener.accept()[0] as connection,
    ):
        set_trusted_peers(tmp_path, [f"{theirs}0", "10.9.9.9"], "no network,192.168.0.0/16")
        assert describe_if_untrusted(tmp_path, connection) == f"the address {theirs}, which is not a node of the job,"
        set_trusted_peers(tmp_path, ["10.9.9.9", theirs], "")
        assert describe_if_untrusted(tmp_path, connection) is None
        set_trusted_peers(tmp_path, [], "192.168.0.0/16, 10.213.0.0/16")
        assert describe_if_untrusted(tmp_path, connection) is None


def test_a_trusted_network_admits_no_local_socket_that_hides_behind_a_device(tmp_path: Path) -> None:
    set_trusted_peers(tmp_path, [], "127.0.0.0/8")
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as hidden:
        hidden.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        os.fchown(hidden.fileno(), NOBODY, NOBODY)
        hidden.connect(listener.getsockname())
        with listener.accept()[0] as connection:
            assert describe_if_untrusted(tmp_path, connection)


def test_a_reset_connection_is_distinguished_from_ours_on_the_same_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        # Bind first: a port that `connect` picks may serve other connections too, and could not be bound below.
        with socket.create_connection(listener.getsockname(), source_address=("127.0.0.1", 0)) as theirs:
            source = theirs.getsockname()
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with socket.create_connection(listener.getsockname(), source_address=source), listener.accept()[0] as dead:
            assert (describe_untrusted_peer(tmp_path, to_endpoint(listener.getsockname()), to_endpoint(source)), was_reset(dead)) == (
                None,
                True,
            )
            with listener.accept()[0] as ours:
                assert not was_reset(ours)


def test_an_untrusted_peer_at_a_port_without_a_gate_is_reported(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)), listener.accept()[0]:
            report_untrusted_peers_at(tmp_path, {port: 3})
            assert read_notes(tmp_path, ()) == {}
        with connected_as_nobody("127.0.0.1", port), listener.accept()[0]:
            report_untrusted_peers_at(tmp_path, {port: 3})
    ((rank, reason, text),) = read_notes(tmp_path, ()).values()
    assert (rank, reason, text.startswith(f"user {NOBODY} of this machine connected")) == (3, "StrangerConnected", True)


def test_untrusted_peers_cannot_flood_the_events(tmp_path: Path) -> None:
    for number in range(100):
        report_untrusted_peer(tmp_path, 0, f"the address 10.0.0.{number}", "a port", "refused")
    assert len(read_notes(tmp_path, ())) == MAX_NOTES


# It never imports KeepStep. Rank 1 is late, which leaves its place open.
SENDS_WEIGHTS = """
import os, time, torch, torch.distributed as dist
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    time.sleep(600)
while os.environ["RANK"] == "1" and not os.path.exists("go"):
    time.sleep(0.01)
dist.init_process_group("gloo")
weights = torch.full((1,), 42.0 if dist.get_rank() == 0 else 0.0)
dist.broadcast(weights, 0)
print("weights", weights.item(), flush=True)
while not os.path.exists("end"):
    time.sleep(0.01)
"""
TAKES_RANK_1 = f"""
import datetime, socket, sys, torch, torch.distributed as dist
{BECOME_NOBODY}
port = int(sys.argv[1])
for source in ("127.0.0.1", "127.0.0.9"):
    with socket.socket() as line:
        line.settimeout(0.2)
        line.bind((source, 0))
        print("behind the gate:", line.connect_ex(("{STORE_HOST}", port)) == 0, flush=True)
store = dist.TCPStore("127.0.0.1", port, timeout=datetime.timedelta(seconds=1))
store.set_timeout(datetime.timedelta(seconds=60))
dist.init_process_group("gloo", store=dist.PrefixStore("default_pg", store), rank=1, world_size=2)
weights = torch.zeros(1)
dist.broadcast(weights, 0)
print("weights", weights.item())
"""


async def next_store(one: LocalRanks) -> int:
    await one.ranks.stop(0)
    return await one.launcher.stores.open(1, "127.0.0.1")


def restart(one: LocalRanks, port: int) -> None:
    one.ranks.launch(LaunchOrder(1, RestoreOrder(Source.NONE, 0), 1, "127.0.0.1", port, True), None)


def log(one: LocalRanks, rank: int) -> str:
    path = one.logs / f"logs/a1/g1/rank-{rank}.log"
    return path.read_text() if path.exists() else ""


def untrusted_peers(one: LocalRanks) -> list[str]:
    return sorted(text.partition(". Find")[0] for _, reason, text in one.context.notes if reason == "StrangerConnected")


@pytest.mark.slow
async def test_another_user_cannot_join_through_the_store_that_waits_for_the_next_generation(tmp_path: Path) -> None:
    async with ranked(tmp_path, SENDS_WEIGHTS, ranks=2, framework="pytorch", strategy="ddp") as one:
        port = await next_store(one)
        attack = await asyncio.create_subprocess_exec(
            sys.executable, "-c", TAKES_RANK_1, str(port), stdout=subprocess.PIPE, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
        )
        restart(one, port)
        assert (await attack.communicate())[0].decode().splitlines() == ["behind the gate: False"] * 2
        (one.work / "go").touch()
        await one.until(lambda: all("weights 42.0" in log(one, rank) for rank in (0, 1)))
        refused = "connected to the ranks' rendezvous store. KeepStep refused the connection, so it got nothing"
        assert untrusted_peers(one) == [f'"user {NOBODY} of this machine {refused}']


@pytest.mark.slow
@pytest.mark.parametrize("command", [("python", "case.py"), ("sh", "-c", "exec python case.py")], ids=["forked", "behind a shell"])
def test_another_user_at_the_port_of_gloo_is_cut_off_before_the_script_gets_its_group(tmp_path: Path, command: tuple[str, ...]) -> None:
    def gloo_port(one: LocalRanks) -> int | None:
        found = psutil.Process(one.ranks.pids()[0]).net_connections() if 0 in one.ranks.pids() else []
        return next((each.laddr.port for each in found if each.status == psutil.CONN_LISTEN), None)

    async def run() -> None:
        async with ranked(tmp_path, SENDS_WEIGHTS, ranks=2, framework="pytorch", strategy="ddp", command=command) as one:
            restart(one, await next_store(one))
            port = await one.until(lambda: gloo_port(one))
            assert port is not None
            with connected_as_nobody("127.0.0.1", port):
                (one.work / "go").touch()
                await one.until(lambda: all("weights 42.0" in log(one, rank) for rank in (0, 1)))
                theirs = [each for each in tcp_sockets.iter_tcp_sockets() if each.user == NOBODY and each.remote[1] == port]
                assert [each.state == tcp_sockets.ESTABLISHED for each in theirs] in ([False], [])
            cut = "connected to the port of a process group. KeepStep cut the connection before the rank sent any state"
            assert untrusted_peers(one) == [f'"user {NOBODY} of this machine {cut}']

    asyncio.run(run())
