"""Commands beside real ranks, and stacks on request."""

import asyncio
import itertools
import os
import shutil
import signal
import socket
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from keepstep.common.secrets import EchoStreamMasker, SecretMask
from keepstep.common.tunnel import Tunnel
from keepstep.system.process_tree import read_process_state
from tests.workers.local_agents import SCRIPT, LocalAgents, led, local_spec
from workers.agent.actor import Agent
from workers.agent.ranks import execs
from workers.contract.orders import (
    CloseAgent,
    ExecInput,
    ExecOrder,
    ShowStacks,
    Terminal,
)
from workers.contract.secrets import Secrets

pytestmark = pytest.mark.slow

SECRET = "hunter2-hunter2"
DAEMON = "env -i setsid sleep 600 & echo $! $$ $PPID.; "


class Command:
    def __init__(self, agent: Agent, *command: str, terminal: Terminal | None = None) -> None:
        self.agent, self.token = agent, uuid.uuid4().hex
        self.recorded = agent.parts.execs.open(ExecOrder(self.token, 1, command, terminal))
        self.stdout = self.stderr = b""
        self._number = self._sent = 0

    async def read(self, until: bytes | None = None) -> int | None:
        """Read each piece twice, as after a lost answer."""
        while until is None or until not in self.stdout:
            piece = await self.agent.read_exec(self.token, self._number)
            assert await self.agent.read_exec(self.token, self._number) == piece
            self.stdout, self.stderr, self._number = self.stdout + piece.stdout, self.stderr + piece.stderr, self._number + 1
            if piece.exit_code is not None:
                assert until is None or until in self.stdout, self.stderr
                return piece.exit_code
        return None

    async def write(self, data: bytes, close: bool = False) -> None:
        """Send all data each time, as after a lost answer."""
        given = ExecInput(self._sent, data, close)
        while self._sent < given.offset + len(data):
            self._sent = await self.agent.write_exec(self.token, given)

    async def pids(self) -> list[int]:
        await self.read(until=b".")
        return [int(pid) for pid in self.stdout.partition(b".")[0].split()]


def beside_ranks(folder: Path, check: Callable[[LocalAgents, Agent], Awaitable[None]], script: str = SCRIPT) -> None:
    async def run() -> None:
        async with led(local_spec(folder, processes_per_node=2, env={"LR": "0.10"}), script, Secrets({"KEY": SECRET})) as group:
            await group.launch()
            await group.until(group.steps, checkpointing=False)
            await asyncio.wait_for(check(group, group.agents[0]), 60)

    asyncio.run(run())


async def wait_until_ended(group: LocalAgents, pids: list[int]) -> None:
    await group.until(lambda: all(read_process_state(pid) in (None, "Z") for pid in pids), checkpointing=False)


def test_a_command_gets_the_rank_s_environment_but_not_its_state(tmp_path: Path) -> None:
    async def check(group: LocalAgents, agent: Agent) -> None:
        agent.parts.launcher.runtime = replace(agent.parts.launcher.runtime, prefix=(str(shutil.which("env")), "PREFIX=used"))
        shown = Command(agent, "sh", "-c", f"echo $RANK $LR $PREFIX $PWD $KEY ${{MASTER_PORT-none}}; echo {SECRET} >&2; exit 7")
        assert (await shown.read(), shown.stderr) == (7, b"***\n")
        assert shown.stdout.decode().split() == ["1", "0.10", "used", str(tmp_path / "work"), "***", "none"]
        assert "echo *** >&2" in shown.recorded

        alone = "import keepstep; run = keepstep.start(); run.restore(state={}); run.step(state={}); print(run.world_size)"
        other = Command(agent, "env", "RANK=0", "WORLD_SIZE=1", "python", "-c", alone)
        assert (await other.read(), other.stdout) == (0, b"1\n")

        data, copy = os.urandom(300_000), Command(agent, "cat")
        assert [*await asyncio.gather(copy.read(), copy.write(data, close=True)), copy.stdout] == [0, None, data]
        missing = Command(agent, "no-such-program")
        assert (await missing.read(), b"cannot run 'no-such-program'" in missing.stderr) == (127, True)
        steps = group.steps()
        await group.until(lambda: group.steps() > steps, checkpointing=False)

    beside_ranks(tmp_path, check)


def test_a_shell_has_a_terminal(tmp_path: Path) -> None:
    async def check(_: LocalAgents, agent: Agent) -> None:
        shell = Command(agent, terminal=Terminal(30, 100, "vt100"))
        await shell.write(b"echo $(stty size) $TERM $KEY\n")
        await shell.read(until=b"30 100 vt100 ***")
        await agent.write_exec(shell.token, ExecInput(terminal=Terminal(40, 120)))
        await shell.write(b"sh -c 'stty size; exec sleep 600'\n")
        await shell.read(until=b"40 120")
        await shell.write(b"\x03")
        await shell.write(b"exit $?\n")
        assert await shell.read() == 128 + signal.SIGINT

    beside_ranks(tmp_path, check)


def test_nothing_outlives_a_command_its_client_or_the_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(group: LocalAgents, agent: Agent) -> None:
        never_read = Command(agent, "touch", "ran")
        exits, interrupted, left, silent, last = (Command(agent, "sh", "-c", DAEMON + end) for end in ("", *["exec sleep 600"] * 4))
        await wait_until_ended(group, await exits.pids())
        pids = await interrupted.pids()
        await group.until(lambda: Path(f"/proc/{pids[1]}/comm").read_text() == "sleep\n", checkpointing=False)
        await agent.write_exec(interrupted.token, ExecInput(interrupt=True))
        assert await interrupted.read() == 128 + signal.SIGINT
        await wait_until_ended(group, pids)
        pids = await left.pids()
        await agent.end_exec(left.token)
        await wait_until_ended(group, pids)

        pids = await silent.pids()
        with monkeypatch.context() as patch:
            patch.setattr(execs, "LEASE_S", 0.01)
            await agent.write_exec(silent.token, ExecInput())
        await wait_until_ended(group, pids)
        with pytest.raises(ValueError, match="client was silent"):
            await silent.read()

        pids = await last.pids()
        await group.launch()
        assert all(read_process_state(pid) in ("R", "S") for pid in pids), "a restart of the ranks leaves it alone"
        await agent.end_exec(never_read.token)
        assert not (tmp_path / "work" / "ran").exists()
        await agent.apply(1, CloseAgent())
        await wait_until_ended(group, pids)

    beside_ranks(tmp_path, check)


def test_ranks_at_the_same_place_have_equal_stacks(tmp_path: Path) -> None:
    script = SCRIPT.replace("time.sleep(0.005)", "wait()").replace(
        "while", "def wait(): open(f'waits{run.rank}', 'w'); time.sleep(600)\nwhile"
    )

    async def check(group: LocalAgents, agent: Agent) -> None:
        await group.until(lambda: len(list(tmp_path.glob("work/waits*"))) == 2, checkpointing=False)
        found = await agent.apply(1, ShowStacks())
        assert found[0] == found[1]
        assert found[0].splitlines()[:3] == ["  main thread", "    wait (train.py:7)", "    <module> (train.py:11)"]
        assert (agent.status().stacks, agent.status().stacks_asked_at) == ((), None), "hang detection takes its own"

    beside_ranks(tmp_path, check, script)


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("ahhub", ["a", "h", "h", "u", "b", ""]),
        (f"{SECRET}h", [*"hunte", *[""] * 9, "***", "h", ""]),
        ("hunter!", [*"hunte", "", "r!", ""]),
    ],
)
def test_a_terminal_shows_keys_at_once_but_no_secret(typed: str, shown: list[str]) -> None:
    stream = EchoStreamMasker(SecretMask([SECRET]))
    assert [*(stream.feed(key.encode()).decode() for key in typed), stream.end().decode()] == shown


def test_a_tunnel_reaches_the_port_of_a_command_until_its_rank_leaves_the_node(tmp_path: Path) -> None:
    listens = "import socket; s = socket.create_server(('127.0.0.1', 0)); print(s.getsockname()[1], '.')"
    greets = f"{listens}\nwhile True: s.accept()[0].send(b'hello')"

    async def check(group: LocalAgents, agent: Agent) -> None:
        (port,) = await Command(agent, "python", "-uc", greets).pids()
        agent.parts.execs.open(ExecOrder("tunnel", 1, (), None, port=port))
        tunnel, (ours, accepted) = Tunnel(), socket.socketpair()
        with ours:
            tunnel.forward(accepted)
            await agent.write_exec("tunnel", ExecInput(0, await tunnel.take(100, 0)))
            numbers = itertools.count()
            while not (frames := (await agent.read_exec("tunnel", next(numbers))).stdout):
                pass
        assert b"hello" in frames
        with patch.object(type(agent.context), "all_ranks", (0,)), pytest.raises(ValueError, match="has moved"):
            await agent.read_exec("tunnel", next(numbers))

    beside_ranks(tmp_path, check)
