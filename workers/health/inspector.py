"""The checks of `keepstep doctor` for a machine that trains."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import closing
from importlib.util import find_spec

from workers.health import admission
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
