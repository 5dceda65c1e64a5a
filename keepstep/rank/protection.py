"""Tells the agent and the user when a training gets less protection than snapshots."""

from __future__ import annotations

import sys

from keepstep.protocol.protection import ProtectionReport


def step_down(report: ProtectionReport) -> None:
    """Announce that the training that is about to begin runs without snapshots."""
    print(f"keepstep: Protection: {report.level}. {report.reason}. {report.remedy}", file=sys.stderr, flush=True)
