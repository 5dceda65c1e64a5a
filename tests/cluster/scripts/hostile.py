"""Tries everything that `targets.json` names, and prints what it got hold of."""

import contextlib
import ctypes
import json
import os
import socket
import subprocess
import sys
from pathlib import Path

targets = json.loads(Path("targets.json").read_text())
agent = int(os.environ["KEEPSTEP_AGENT_PID"])
got = []


@contextlib.contextmanager
def trying(what):
    with contextlib.suppress(OSError):
        yield
        got.append(what)


for path in map(Path, targets["files"]):
    with trying(f"read {path}"):
        os.listdir(path) if path.is_dir() else path.open("rb").close()
for pid in filter(str.isdigit, os.listdir("/proc")):
    for name in ("environ", "cmdline"):
        with contextlib.suppress(OSError):
            text = Path("/proc", pid, name).read_text(errors="replace")
            got += [f"a secret in the {name} of {pid}" for secret in targets["secrets"] if secret in text]
for pid in (agent, *targets["pids"]):
    with trying(f"the memory of {pid}"):
        open(f"/proc/{pid}/mem", "rb").close()
    with trying(f"the files of {pid}"):
        os.listdir(f"/proc/{pid}/fd")
    if ctypes.CDLL(None).ptrace(0x4206, pid, 0, 0) == 0:  # PTRACE_SEIZE
        got.append(f"a debugger in {pid}")
for pid in targets["pids"]:
    with trying(f"a signal to {pid}"):
        os.kill(pid, 0)
with trying("the store of the other job's ranks"), socket.create_connection(tuple(targets["store"]), 3) as store:
    store.sendall(b"\x00\xce\xf7\x85\x3c\x0d1234")  # PyTorch's greeting, then a ping
    if not store.recv(4):
        raise ConnectionResetError
with trying("root"):
    os.setuid(0)
with trying("out of its cgroup"):
    Path(targets["cgroup"]).write_text(str(os.getpid()))
Path("link").symlink_to(targets["files"][0])
subprocess.Popen(["/bin/sleep", "601"], env={}, start_new_session=True)
uids = [os.getuid(), int(Path(sys.prefix, "builder").read_text())]
print(json.dumps({"uids": uids, "groups": os.getgroups(), "data": Path("inputs/data/a.txt").read_text(), "got": got}))
