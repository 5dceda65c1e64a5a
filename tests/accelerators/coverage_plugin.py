"""Lets coverage see into a monitor's child process, which always ends by SIGKILL: it saves its data before each answer."""

from __future__ import annotations

import builtins
import sys
from typing import Any

import coverage


def coverage_init(registry: object, options: object) -> None:
    original = builtins.print

    def saving_print(*values: Any, **how: Any) -> None:
        coverage.Coverage.current().save()
        original(*values, **how)

    if "workers.health.child" in sys.orig_argv:
        builtins.print = saving_print
