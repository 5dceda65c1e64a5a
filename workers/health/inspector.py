"""The part of `keepstep doctor` that runs on a node, as a Ray actor. It needs no Ray itself."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import ExitStack, closing
from importlib.util import find_spec

from workers.health import admission, storage_proof
from workers.health.admission import AdmissionError, Finding, run_check
from workers.health.coverage import list_unavailable_checks, misses_gpu_faults
from workers.health.probes.devices import RealDevice
from workers.system.inherited_variables import INHERIT_ENV, list_withheld, matches_any

PROBE_S = 20.0
# Jobs have their own values for these, or no use for them.
_NOT_MISSED = ("KEEPSTEP_*", "RAY_*", "HOME", "USER", "LOGNAME", "PWD", "OLDPWD", "SHLVL", "_")


def examine_machine(gpus: int | None) -> list[Finding]:
    """Run the checks that need no other machine.

    ``gpus``: how many GPUs the node offers to jobs; None: all that it has.
    """
    return [
        run_check("shared memory", admission.check_shared_memory),
        run_check("GPUs", admission.check_gpus, gpus),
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


class Inspector:
    """Runs the checks of ``keepstep doctor`` on one node."""

    def __init__(self) -> None:
        self._listeners = ExitStack()

    def listen(self, address: str) -> list[int]:
        """Return ports that stay open until this process ends."""
        return self._listeners.enter_context(admission.listen_on_test_ports(address))

    def examine(self, versions: Mapping[str, str], gpus: int) -> list[Finding]:
        """Check this machine, and compare its ``versions`` with those of the server."""
        return [run_check("versions", admission.check_versions, versions), *examine_machine(gpus)]

    def read_clock(self) -> float:
        return time.time()

    def connect(self, host: str, ports: list[int], source: str) -> Finding:
        """Check that this machine, which the user knows as ``source``, reaches another's ports."""
        return run_check("ports", admission.check_ports, host, ports, source)

    def respond(self, url: str, nonce: str) -> str | None:
        return storage_proof.respond(url, nonce)
