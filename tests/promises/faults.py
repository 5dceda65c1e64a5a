"""Real faults, caused through the operating system. They hit only the processes and files of the test's own cluster."""

import math
import os
import signal
import struct
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import psutil

from tests.promises.cluster import Cluster, Job

# A recorded device, as in docs/how-to/sick-nodes.md.
XID_79 = """
- {at: 0, gpu: {0: {name: NVIDIA H100, pci: "0000:1b:00"}}, failing_checks: [matrix]}
- {at: 1, kernel: ["NVRM: Xid (PCI:0000:1b:00): 79, pid=4242, name=python, GPU has fallen off the bus."]}
"""
WRONG_RESULTS = "- {at: 0, failing_checks: [matrix]}"


def find_processes(cluster: Cluster, command_part: str) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if command_part in " ".join(process.cmdline()) and process.environ().get("NOTES") == str(cluster.notes):
                found.append(process)
    return found


def list_node_processes(cluster: Cluster, job: Job, rank: int) -> set[psutil.Process]:
    """Return all processes of the node that runs a rank."""
    node = job.rank(rank)["node_name"]
    # A fork of the raylet has its name until it becomes a worker.
    raylets = [process for process in find_processes(cluster, f"--node-name={node}") if process.name() == "raylet"]
    processes = {*raylets, psutil.Process(job.rank(rank)["pid"]).parent()}
    for root in list(processes):
        with suppress(psutil.NoSuchProcess):
            processes.update(root.children(recursive=True))
    return processes


def send_signal(processes: Iterable[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def kill_at_once(processes: Iterable[psutil.Process]) -> None:
    """Kill processes so that none of them can react to another's death."""
    victims = list(processes)
    assert victims
    send_signal(victims, signal.SIGSTOP)
    send_signal(victims, signal.SIGKILL)


def kill_rank(job: Job, rank: int) -> None:
    os.kill(job.rank(rank)["pid"], signal.SIGKILL)


def kill_node(cluster: Cluster, job: Job, rank: int) -> None:
    """Kill the node that runs a rank. ``keepstep up`` starts it again, as after a reboot."""
    kill_at_once(list_node_processes(cluster, job, rank))


def kill_head(cluster: Cluster) -> None:
    kill_at_once(process for process in find_processes(cluster, "gcs_server") if process.name() == "gcs_server")


def damage_weights(files: Iterable[Path]) -> None:
    """Flip one bit in each file that holds the weights of ``walk.py``. Only a checksum can notice that."""
    first_weight = struct.pack("d", math.pi)
    holders = []
    for file in filter(Path.is_file, files):
        with suppress(FileNotFoundError):
            if first_weight in file.read_bytes():
                holders.append(file)
    assert holders
    for file in holders:
        with file.open("r+b") as opened:
            opened.seek(opened.read().index(first_weight))
            opened.write(bytes([first_weight[0] ^ 1]))


def list_shared_memory(job: Job) -> list[Path]:
    """Return the job's files in the memory of all nodes."""
    return [Path(folder, name) for folder, _, names in os.walk("/dev/shm") for name in names if job.id in folder]


def play_device(cluster: Cluster, node: str, recording: str) -> Path:
    """Make a node's monitor see a recorded device. Delete the returned file to repair it."""
    device = cluster.state / "devices" / f"{node}.yaml"
    device.parent.mkdir(exist_ok=True)
    device.write_text(recording)
    return device
