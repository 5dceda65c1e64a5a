"""Checks whether this machine can be a node, for `keepstep join` and `keepstep doctor`.

Each check returns what it found, or raises AdmissionError. None changes the machine, and none waits
without a limit.
"""

import os
import platform
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from keepstep.system.accelerators.vendors import NVIDIA, GpuVendor, detect_vendor
from workers.health.child_client import ChildCallError, ProbeProcess
from workers.health.probes.devices import RealDevice
from workers.health.signals import list_unavailable_checks, misses_gpu_faults
from workers.system.inherited_variables import INHERIT_ENV, list_withheld, matches_any
from workers.system.network import PortBlock
from workers.system.private_files import ownership_problem
from workers.system.processes import SHM, TMP
from workers.system.unix_users import users_parent

GIB = 1024**3
MIN_SHM = 1 * GIB
MAX_CLOCK_SKEW_S = 2.0
CONNECT_S = 5.0
DRIVER_S = 60.0  # without persistence mode, a healthy driver needs seconds for each GPU
NVIDIA_PCI_ID = "0x10de"
DISPLAY_PCI_CLASS = "0x03"
WITHOUT_GPUS = "or join with --gpus 0"
READ_REMOVE_IPC = (
    "busctl get-property org.freedesktop.login1 /org/freedesktop/login1 "
    "org.freedesktop.login1.Manager RemoveIPC"
)
REMOVE_IPC_WARNING = (
    "Warning: systemd deletes a user's files in /dev/shm at logout, which restarts that user's "
    "jobs. Set RemoveIPC=no in /etc/systemd/logind.conf, or run `loginctl enable-linger USER`"
)


@dataclass(frozen=True)
class Finding:
    """The result of one check. ``remedy`` is set if ``ok`` is False."""

    name: str
    ok: bool
    detail: str
    remedy: str | None = None

    @property
    def sentence(self) -> str:
        return f"{self.detail}; {self.remedy}" if self.remedy else self.detail


class AdmissionError(Exception):
    """A problem that a check found, with its remedy."""

    def __init__(self, detail: str, remedy: str) -> None:
        super().__init__(detail)
        self.remedy = remedy


def run_check(name: str, check: Callable[..., str], *arguments: Any) -> Finding:
    """Return the result of ``check(*arguments)``. A check that fails to run counts as a problem."""
    try:
        return Finding(name, ok=True, detail=check(*arguments))
    except AdmissionError as problem:
        return Finding(name, ok=False, detail=str(problem), remedy=problem.remedy)
    except Exception as error:  # whatever a file system, a driver or a cluster raises
        detail = f"the check failed: {type(error).__name__}: {error}"
        return Finding(name, ok=False, detail=detail, remedy="fix that, and try again")


def local_versions() -> dict[str, str]:
    """Return the versions that all machines of a cluster must share."""
    return {
        "KeepStep": version("keepstep"),
        "Ray": version("ray"),
        "Python": platform.python_version(),
    }


def check_versions(server_versions: Mapping[str, str]) -> str:
    """Compare with the server's ``local_versions``."""
    our_versions = local_versions()
    differing = [name for name in our_versions if our_versions[name] != server_versions.get(name)]
    if differing:
        here = " and ".join(f"{name} {our_versions[name]}" for name in differing)
        there = " and ".join(f"{name} {server_versions.get(name, 'unknown')}" for name in differing)
        raise AdmissionError(
            f"this machine has {here}, but the server has {there}",
            f"install {there} on this machine",
        )
    return ", ".join(f"{name} {number}" for name, number in our_versions.items())


def min_clock_offset(sent_at: float, their_time: float, received_at: float) -> float:
    """Return by how many seconds another clock is ahead at least. Negative means behind.

    The other side read ``their_time`` between our ``sent_at`` and ``received_at``. We assume the
    moment that fits best, so a slow answer never makes the offset larger.
    """
    closest_own_time = min(max(their_time, sent_at), received_at)
    return their_time - closest_own_time


def check_clock(sent_at: float, their_time: float, received_at: float) -> str:
    """Compare the clocks of the node and the server.

    The caller sent a request at ``sent_at`` and got the answer at ``received_at``, both by its own
    clock. ``their_time`` is the other machine's time in that answer.
    """
    offset_s = abs(min_clock_offset(sent_at, their_time, received_at))
    if offset_s > MAX_CLOCK_SKEW_S:
        raise AdmissionError(
            f"this machine's clock is {offset_s:.0f} s off the server's",
            "run `timedatectl set-ntp true` on both",
        )
    return "the clock agrees with the server's"


def check_shared_memory() -> str:
    """Check that KeepStep's folders are ours, and that /dev/shm is large and free enough."""
    for folder in (SHM, TMP, users_parent(SHM), users_parent(TMP)):
        problem = ownership_problem(folder)
        if problem is not None:
            raise AdmissionError(*problem)
    usage = shutil.disk_usage("/dev/shm")
    text = f"/dev/shm has {usage.free / GIB:.1f} of {usage.total / GIB:.1f} GiB free"
    if usage.total < MIN_SHM:
        enlarge = (
            "run `mount -o remount,size=50% /dev/shm`, or start the container with a larger "
            "--shm-size"
        )
        raise AdmissionError(
            text, f"snapshots need 3 to 5 times a node's training state: {enlarge}"
        )
    if usage.free < usage.total / 10:
        raise AdmissionError(
            text,
            "find what fills it with `du -sh /dev/shm/*`; "
            "keep ks-* and keepstep-*, which belong to running jobs",
        )
    # Most distributions have it on, and it harms only users who log out, so it refuses no node.
    return f"{text}. {REMOVE_IPC_WARNING}" if _has_remove_ipc() else text


def _has_remove_ipc() -> bool:
    try:
        answer = subprocess.run(
            READ_REMOVE_IPC.split(), capture_output=True, timeout=CONNECT_S, check=False
        )
    except OSError, subprocess.TimeoutExpired:  # the machine has no systemd
        return False
    return answer.stdout.split() == [b"b", b"true"]


def check_gpus(offered: int | None = None, sysfs: Path = Path("/sys")) -> str:
    """Check that the driver serves the GPUs.

    ``offered``: how many the node offers to jobs; None: all that it has.
    """
    if offered == 0:
        if _count_nvidia_cards(sysfs):
            return "no GPU is offered, although the machine has NVIDIA GPUs"
        return "no GPU is offered"
    vendor = detect_vendor()
    if vendor:
        return check_driver(vendor, offered)
    cards = _count_nvidia_cards(sysfs)
    if cards:
        remedy = f"install the driver until `nvidia-smi` works, {WITHOUT_GPUS}"
        raise AdmissionError(
            f"this machine has NVIDIA GPUs ({cards}), but their driver is not loaded", remedy
        )
    if offered:
        return f"no driver of NVIDIA or AMD, so the offered GPUs ({offered}) are not checked"
    return "no GPU"


def check_driver(vendor: GpuVendor, offered: int | None) -> str:
    """Check that the driver answers, and can use the ``offered`` number of GPUs; None: all."""
    command = "nvidia-smi" if vendor is NVIDIA else "amd-smi list"
    remedy = f"run `{command}` as this user and fix what it reports, {WITHOUT_GPUS}"
    # The probe closes the driver after its reading. It runs in a child, because a driver can hang.
    release_gpus = True
    try:
        with closing(ProbeProcess()) as child:
            child.send(f"probes.{vendor.probe}.read_gpus", release_gpus)
            reading = child.result(DRIVER_S)
    except (OSError, ChildCallError) as error:
        raise AdmissionError(f"the GPU driver does not answer ({error})", remedy) from None
    # A reading has values by signal and subject. The driver's only subject is "".
    failure = reading["driver"][""]["error"]
    if failure:
        raise AdmissionError(f"the GPU driver does not work (NVML error {failure})", remedy)
    gpus = reading["gpu"]
    broken = [f"GPU {index} ({gpu['error']})" for index, gpu in gpus.items() if gpu.get("error")]
    working = len(gpus) - len(broken)
    # A broken GPU is no problem if enough others work.
    if broken and working < (offered or len(gpus)):
        raise AdmissionError(f"the driver cannot use {', '.join(broken)}", remedy)
    # With MIG, a machine can offer more devices than it has GPUs.
    if working < (offered or 0) and not any(gpu.get("mig") for gpu in gpus.values()):
        raise AdmissionError(
            f"this machine offers {offered} GPUs, but the driver finds {working}",
            f"join with --gpus {working}",
        )
    return f"the driver finds {working} GPU{'' if working == 1 else 's'}"


def _count_nvidia_cards(sysfs: Path) -> int:
    cards = 0
    for device in sysfs.glob("bus/pci/devices/*"):
        with suppress(OSError):
            is_gpu = (device / "class").read_text().startswith(DISPLAY_PCI_CLASS)
            if is_gpu and (device / "vendor").read_text().strip() == NVIDIA_PCI_ID:
                cards += 1
    return cards


@contextmanager
def listen_on_test_ports(address: str) -> Iterator[list[int]]:
    """Listen at two ports and yield them, for ``check_ports`` on other machines.

    One comes from the blocks that ranks use. The kernel chooses the other, as it does for Ray and
    agents. A firewall may block either range. Raises AdmissionError.
    """
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        block = PortBlock(address)
        block.free()  # we only need a free port
        like_rank, like_agent = (
            socket.create_server((address, port), family=family, backlog=socket.SOMAXCONN)
            for port in (block.port, 0)
        )
    except OSError as error:
        raise AdmissionError(
            f"this machine cannot listen at {address} ({error.strerror})",
            "name one of its addresses with --address",
        ) from None
    with like_rank, like_agent:
        yield [like_rank.getsockname()[1], like_agent.getsockname()[1]]


def check_ports(host: str, ports: list[int], source: str = "this machine") -> str:
    """Check that ``host`` accepts connections at all ``ports``.

    ``source`` names the connecting machine in the messages.
    """
    for port in ports:
        try:
            socket.create_connection((host, port), CONNECT_S).close()
        except OSError as error:
            remedy = (
                "allow all TCP ports between the cluster's machines in your firewall, "
                "because Ray and ranks choose theirs at random"
            )
            raise AdmissionError(
                f"{source} cannot connect to port {port} of {host} ({error.strerror or error})",
                remedy,
            ) from None
    return f"{source} reaches {host}"


PROBE_S = 20.0
# Jobs have their own values for these, or no use for them.
_NOT_MISSED = ("KEEPSTEP_*", "RAY_*", "HOME", "USER", "LOGNAME", "PWD", "OLDPWD", "SHLVL", "_")


def examine_machine(gpus: int | None) -> list[Finding]:
    """Run the checks that need no other machine.

    ``gpus``: how many GPUs the node offers to jobs; None: all that it has.
    """
    return [
        run_check("GPUs", check_gpus, gpus),
        run_check("monitoring", check_monitoring, gpus),
        run_check("variables", describe_withheld, os.environ),
    ]


def describe_withheld(variables: Mapping[str, str]) -> str:
    """Name the variables that jobs do not inherit. Their values may be secret."""
    names = [name for name in list_withheld(variables) if not matches_any(name, _NOT_MISSED)]
    if not names:
        return "none is withheld from jobs"
    return (
        f"jobs with a Unix user do not inherit {', '.join(names)}. "
        f"To pass one on, add it to {INHERIT_ENV} on the node"
    )


def check_monitoring(gpus: int | None) -> str:
    """Run the health monitor's probes once, and return a text on which checks cannot work here.

    Raises AdmissionError only if the node offers GPUs and the monitor would miss their faults.
    ``gpus``: how many GPUs the node offers to jobs; None: all that it has.
    """
    with closing(RealDevice(PROBE_S)) as device:
        # Poll until every probe has answered, or has failed more than once.
        while not device.is_complete:
            device.poll(time.time())
            time.sleep(0.05)
    # Some checks need PyTorch, so pass whether it is installed.
    unavailable = list_unavailable_checks(device.latest, find_spec("torch") is not None)
    text = f"cannot check {'; '.join(unavailable)}" if unavailable else "all health checks can work"
    if gpus != 0 and misses_gpu_faults(device.latest):
        raise AdmissionError(
            text,
            "GPU faults go unseen: make sure that the driver works, "
            "and let KeepStep's user read /dev/kmsg",
        )
    return text
