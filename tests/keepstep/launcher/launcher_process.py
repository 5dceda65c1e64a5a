"""A real launcher at the other end of a socket pair, and a script that does what the variable CASE says."""

import json
import os
import socket
import subprocess
import tempfile
import time
from pathlib import Path

from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol.messages import (
    MESSAGE_BYTES,
    Exited,
    Forked,
    Kill,
    Killed,
    LauncherConfig,
    LauncherReport,
    M,
    Ready,
    StartRank,
    decode_message,
    encode_message,
)
from keepstep.protocol.report import ErrorReport
from keepstep.system.process_tree import read_process_state
from workers.preparation.runtime import NODE_RUNTIME

CASES = r'''
import atexit, os, pickle, signal, sys, threading, time

class Sample:
    def __init__(self, value): self.value = value

class Mute(Exception):
    def __str__(self): raise RuntimeError("no text")

def daemon(fd):
    """Forked twice, with a session of its own."""
    if os.fork() == 0:
        os.setsid()
        if os.fork() == 0:
            os.write(fd, b"%d\n" % os.getpid())
            time.sleep(600)
        os._exit(0)

def deep(n):
    return deep(n - 1) if n else 1 / 0

case = os.environ["CASE"]
if case == "three": sys.exit(3)
if case == "none": sys.exit()
if case == "text": sys.exit("no data folder")
if case == "large": sys.exit(256 + 7)
if case == "raise": raise ValueError("bad sample ü")
if case == "deep": deep(900)
if case == "mute": raise Mute()
if case == "library": import json; json.loads("{")
if case == "moved": os.chdir("/"); import json; json.loads("{")
if case == "homeless": os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone"); raise ValueError("bad sample")
if case == "long": raise ValueError("x" * 100_000)
if case == "interrupt": raise KeyboardInterrupt
if case == "kill": os.kill(os.getpid(), signal.SIGKILL)
if case == "segv": os.kill(os.getpid(), signal.SIGSEGV)
if case == "exit_now": os._exit(9)
if case == "argv": print(repr(sys.argv), __name__, __file__ == os.path.abspath("case.py"), sys.path[0] == os.getcwd())
if case == "pickle": print(pickle.loads(pickle.dumps(Sample(5))).value, sys.modules["__main__"].Sample is Sample)
if case == "atexit": atexit.register(print, "at exit"); print("main ends")
if case == "thread": threading.Thread(target=lambda: (threading.main_thread().join(), print("thread ends"))).start()
if case == "streams": print("out"); print("err", file=sys.stderr); os.system("echo child"); print(sys.stdin.read() == "")
if case == "place": print(os.getcwd() == os.path.dirname(os.path.abspath(__file__)), os.getsid(0) == os.getpid(), os.environ["RANK"])
if case == "clean": print(sorted(m for m in sys.modules if m.split(".")[0] in ("torch", "ray", "tensorflow", "sqlalchemy")))
if case == "child":
    here, there = os.pipe()
    if os.fork() == 0: os.write(1, b"%d\n" % os.getpid()); os.close(there); time.sleep(600)
    os.close(there); os.read(here, 1)
if case == "forked":
    child = os.fork()
    if child == 0: raise ValueError("of the child")
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
if case == "daemon": daemon(1); sys.stdout.flush(); time.sleep(600)
if case == "sleep": print("up"); time.sleep(600)
if case == "fds":
    names = [os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{fd}")]
    print(sorted(os.path.basename(name).rstrip("0123456789") for name in names))
    time.sleep(600)
if case == "zombies": [os._exit(0) for _ in range(50) if os.fork() == 0]
'''


class LauncherProcess:
    """A launcher with its socket. ``wait_for_exit`` waits for the end of a rank."""

    def __init__(self, home: Path, command: list[str], files: dict[str, str] | None = None, framework: str = "plain") -> None:
        self.shm, self.work = home / "shm", home / "work"
        for folder in (self.shm, self.work):
            folder.mkdir(exist_ok=True)
        (self.work / "case.py").write_text(CASES)
        (self.work / "module").mkdir(exist_ok=True)
        (self.work / "module" / "__main__.py").write_text("import sys\nprint(sys.argv[1:], __name__, __package__)\nsys.exit(4)\n")
        for name, text in (files or {}).items():
            (self.work / name).parent.mkdir(exist_ok=True)
            (self.work / name).write_text(text)
        self.link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.link.settimeout(15 if framework == "plain" else 120)
        config = self.shm / "launcher.json"
        config.write_bytes(encode_message(LauncherConfig(framework, command, str(self.work), str(self.shm))))
        arguments = NODE_RUNTIME.command(*launcher_arguments(theirs.fileno(), config))
        self.tmp = tempfile.TemporaryDirectory(prefix="keepstep-test-")  # a short path, for sockets
        env = os.environ | {"TMPDIR": self.tmp.name}
        self.process = subprocess.Popen(
            arguments, pass_fds=[theirs.fileno()], cwd=self.work, env=env, stdin=subprocess.DEVNULL, start_new_session=True
        )
        theirs.close()
        self.next = 0
        self.ready = self.receive(Ready)
        assert self.ready.problem is None

    def receive(self, kind: type[M]) -> M:
        """The next message of that kind; those before it are passed over."""
        while data := self.link.recv(MESSAGE_BYTES):
            if isinstance(message := decode_message(data, LauncherReport), kind):
                return message
        raise EOFError

    def start(self, case: str = "", **env: str) -> tuple[int, int]:
        """(number, pid) of a new rank."""
        number, self.next = self.next, self.next + 1
        log = os.open(self.log(number), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        order = StartRank(number, 5, {"CASE": case, "RANK": str(number)} | env)
        socket.send_fds(self.link, [encode_message(order)], [log])
        os.close(log)
        forked = self.receive(Forked)
        assert (forked.rank, forked.generation) == (number, 5)
        return number, forked.pid

    def wait_for_exit(self, number: int) -> int:
        while True:
            message = self.receive(Exited)
            if message.rank == number:
                return message.code

    def run(self, case: str = "", **env: str) -> tuple[int, str]:
        """(exit code as of waitpid, what it printed)"""
        number, _ = self.start(case, **env)
        code = self.wait_for_exit(number)
        return code, self.log(number).read_text()

    def log(self, number: int) -> Path:
        return self.shm / f"log-{number}"

    def error(self) -> ErrorReport | None:
        """Of the newest rank."""
        file = self.shm / f"error-{self.next - 1}.json"
        return ErrorReport(**json.loads(file.read_text())) if file.exists() else None

    def first_line(self, number: int) -> str:
        """Waits until the rank has said it."""
        while True:
            lines = self.log(number).read_text().splitlines(keepends=True)
            if lines and lines[0].endswith("\n"):
                return lines[0].strip()
            os.sched_yield()

    def children(self) -> list[int]:
        with open(f"/proc/{self.process.pid}/task/{self.process.pid}/children") as file:
            return [int(pid) for pid in file.read().split()]

    def wait_for_standby(self, rank: int) -> int:
        """Return the pid of the standby beside the rank with that pid."""
        while True:
            if others := [pid for pid in self.children() if pid != rank]:
                return others[0]
            os.sched_yield()

    def kill(self, generation: int = 5) -> None:
        """Order the end of all ranks and wait for the answer."""
        self.link.send(encode_message(Kill(generation)))
        killed = self.receive(Killed)
        assert (killed.generation, killed.stuck) == (generation, [])

    def close(self) -> None:
        self.link.close()
        self.process.wait(10)
        self.tmp.cleanup()


def wait_end(pid: int) -> bool:
    """False where the process, which need not be our child, has not ended after 10 s."""
    deadline = time.monotonic() + 10
    while is_alive(pid) and time.monotonic() < deadline:
        time.sleep(0.01)
    return not is_alive(pid)


def wait_stop(pid: int) -> bool:
    """False where a process that was sent SIGSTOP still runs after 10 s."""
    deadline = time.monotonic() + 10
    while read_process_state(pid) != "T" and time.monotonic() < deadline:
        time.sleep(0.01)
    return read_process_state(pid) == "T"


def is_alive(pid: int) -> bool:
    return read_process_state(pid) not in (None, "Z")
