"""Machines as Linux namespaces. Each boots systemd and has its own address, processes, files, /tmp and /dev/shm.

A machine sees the files of this one. What it writes stays on its own disk, and survives when it loses power. Only ``/srv`` is shared, like
a network file system. Needs root, overlayfs, systemd, iproute2 and util-linux.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

SYSTEMD = Path("/lib/systemd/systemd")
TOOLS = ("ip", "unshare", "nsenter", "pivot_root")
# Machines have a /tmp of their own, so they would not see an environment there.
USABLE = os.geteuid() == 0 and SYSTEMD.exists() and all(map(shutil.which, TOOLS)) and not sys.prefix.startswith("/tmp/")
NEEDS_HOSTS = pytest.mark.skipif(
    not USABLE, reason="makes machines of namespaces: needs root, systemd, iproute2, util-linux, and no environment in /tmp"
)
NETWORK = "10.77.0"
BOOT_S = 60
# At the first boot, this disables the services that this machine has, and those that would change the kernel that all machines share.
BOOT = """
echo $$ > "$CGROUP/cgroup.procs"
exec ip netns exec "$NETWORK" unshare --pid --fork --kill-child --mount --uts --ipc --cgroup sh -ec '
  cd "$DISK"
  mkdir -p up work root
  [ -e up/etc ] && first= || first=yes
  mount -t overlay overlay -o lowerdir=/,upperdir=up,workdir=work root
  cd root
  mount -t proc proc proc
  mount -t sysfs sysfs sys
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  mount --rbind /dev dev
  for each in dev/shm tmp run; do mount -t tmpfs tmpfs $each; done
  mount --bind "$SHARED" srv
  if [ $first ]; then
    rm -rf etc/systemd/system/*.wants lib/systemd/system/multi-user.target.wants/*
    for unit in sysctl binfmt modules-load; do ln -sf /dev/null etc/systemd/system/systemd-$unit.service; done
    ln -sf /dev/null etc/systemd/system/proc-sys-fs-binfmt_misc.automount
    mkdir -p var/log/journal
  fi
  echo "$NAME" > etc/hostname
  echo "$NAMES" > etc/hosts
  rm -f etc/resolv.conf  # no name server can be reached, and each lookup would wait 10 s
  mkdir run/old
  pivot_root . run/old
  umount -l run/old
  exec env -i PATH="$PATH" container=test /lib/systemd/systemd --log-level=warning --log-target=console
'
"""


def run(*command: str, check: bool = True) -> None:
    subprocess.run(command, check=check, capture_output=True, text=True, timeout=20)


class Hosts:
    """``count`` machines on one bridge, numbered from 1."""

    def __init__(self, folder: Path, count: int) -> None:
        """``folder``: for logs, disks and the shared folder; not in /tmp, which each machine has for itself."""
        self.folder, self._name, self._count = folder, f"ks{os.getpid() % 10_000}", count
        self.shared = folder / "shared"
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._addresses: dict[int, str] = {}

    def make(self) -> None:
        self.shared.mkdir()
        (self.folder / "disks").mkdir()
        run("mount", "-t", "tmpfs", "tmpfs", str(self.folder / "disks"))
        run("ip", "link", "add", self._name, "type", "bridge")
        run("ip", "addr", "add", f"{NETWORK}.254/24", "dev", self._name)
        run("ip", "link", "set", self._name, "up")
        for number in range(1, self._count + 1):
            self._connect(number)
            self.boot(number)

    def address(self, number: int) -> str:
        return self._addresses.get(number, f"{NETWORK}.{number}")

    def _connect(self, number: int) -> None:
        name, card = f"{self._name}-{number}", f"{self._name}v{number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", card, "type", "veth", "peer", "name", "eth0", "netns", name)
        run("ip", "link", "set", card, "master", self._name, "up")
        run("ip", "-n", name, "addr", "add", f"{self.address(number)}/24", "dev", "eth0")
        run("ip", "-n", name, "link", "set", "eth0", "up")
        run("ip", "-n", name, "link", "set", "lo", "up")
        run("ip", "-n", name, "route", "add", "default", "via", f"{NETWORK}.254")  # programs find their own address by this route

    def boot(self, number: int) -> None:
        """Switch the machine on. Its enabled services start."""
        name = f"{self._name}-{number}"
        disk, cgroup = self.folder / "disks" / name, _cgroups() / name
        disk.mkdir(exist_ok=True)
        cgroup.mkdir(exist_ok=True)
        names = "\n".join(["127.0.0.1 localhost", *(f"{self.address(n)} host-{n}" for n in range(1, self._count + 1))])
        own = {
            "NAMES": names,
            "NAME": f"host-{number}",
            "NETWORK": name,
            "DISK": str(disk),
            "CGROUP": str(cgroup),
            "SHARED": str(self.shared),
        }
        with (self.folder / f"host-{number}.log").open("ab") as log:
            self._processes[number] = subprocess.Popen(
                ["sh", "-ec", BOOT], stdout=log, stderr=log, stdin=subprocess.DEVNULL, env={"PATH": os.environ["PATH"]} | own
            )

        self._wait_for_systemd(number)

    def _wait_for_systemd(self, number: int) -> None:
        deadline = time.monotonic() + BOOT_S
        while time.monotonic() < deadline:
            with suppress(ValueError, subprocess.TimeoutExpired):  # ValueError: the first process does not exist yet
                command = [*self.inside(number), "systemctl", "is-system-running", "--wait"]
                answer = subprocess.run(command, capture_output=True, check=False, timeout=BOOT_S)
                if answer.stdout.strip() in (b"running", b"degraded"):
                    return
            time.sleep(0.1)
        raise TimeoutError(f"host-{number} did not boot within {BOOT_S} s: {(self.folder / f'host-{number}.log').read_text()}")

    def power_off(self, number: int) -> None:
        """All its processes end at once, as when it loses power."""
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def shut_down(self, number: int, limit_s: float = 400) -> None:
        """Stop all services in order, as the first half of a reboot. ``boot`` is the second."""
        subprocess.run([*self.inside(number), "systemctl", "start", "--no-block", "reboot.target"], check=False, timeout=BOOT_S)
        self._processes[number].wait(limit_s)
        del self._processes[number]

    def finish_reboots(self) -> None:
        """Boot the machines that have shut themselves down."""
        for number, process in [*self._processes.items()]:
            if process.poll() is not None:
                self.boot(number)

    def change_address(self, number: int, address: str) -> None:
        ip = ("ip", "-n", f"{self._name}-{number}")
        run(*ip, "addr", "flush", "dev", "eth0")
        run(*ip, "addr", "add", f"{address}/24", "dev", "eth0")
        run(*ip, "route", "add", "default", "via", f"{NETWORK}.254")
        self._addresses[number] = address

    def inside(self, number: int) -> tuple[str, ...]:
        """Return the words before a command that runs it on this machine."""
        (first,) = psutil.Process(self._processes[number].pid).children()
        return ("nsenter", "--all", "--target", str(first.pid))

    def run(self, number: int, script: str, limit_s: float = 60) -> str:
        """Run a shell script on the machine as root, and return its output."""
        command = [*self.inside(number), "bash", "-euc", script]
        done = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, check=False)
        assert done.returncode == 0, f"host-{number}: {script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def processes(self, number: int, name: str) -> list[psutil.Process]:
        """Return the machine's processes whose name starts with ``name``."""
        found = []
        for process in psutil.Process(self._processes[number].pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name().startswith(name):
                    found.append(process)
        return found

    def cut_network(self, number: int) -> None:
        run("ip", "link", "set", f"{self._name}v{number}", "down")

    def restore_network(self, number: int) -> None:
        run("ip", "link", "set", f"{self._name}v{number}", "up")

    @contextmanager
    def one_way(self, number: int, *, sends: bool) -> Iterator[None]:
        """The machine only sends, or only receives. All packets in the other direction are lost."""
        tc, card = (("tc",), f"{self._name}v{number}") if sends else (("tc", "-n", f"{self._name}-{number}"), "eth0")
        run(*tc, "qdisc", "add", "dev", card, "root", "pfifo", "limit", "0")
        try:
            yield
        finally:
            run(*tc, "qdisc", "del", "dev", card, "root")

    def remove(self) -> None:
        """Works even if ``make`` failed in the middle."""
        for number in [*self._processes]:
            self.power_off(number)
        for number in range(1, self._count + 1):
            name = f"{self._name}-{number}"
            run("ip", "link", "del", f"{self._name}v{number}", check=False)
            run("ip", "netns", "del", name, check=False)
            _remove_cgroup(_cgroups() / name)
        run("ip", "link", "del", self._name, check=False)
        run("umount", "--lazy", str(self.folder / "disks"), check=False)


@contextmanager
def booted(count: int) -> Iterator[Hosts]:
    with tempfile.TemporaryDirectory(prefix="ks-hosts-", dir="/var/tmp") as folder:
        hosts = Hosts(Path(folder), count)
        try:
            hosts.make()
            yield hosts
        finally:
            hosts.remove()


def _remove_cgroup(group: Path) -> None:
    """The last processes of a machine may need a moment to end."""
    deadline = time.monotonic() + 10
    while group.exists() and time.monotonic() < deadline:
        for folder, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):
                os.rmdir(folder)
        time.sleep(0.05)


def _cgroups() -> Path:
    """Return the mount point of control groups, version 2."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return Path(next(where for _, where, kind, *_ in mounts if kind == "cgroup2"))
