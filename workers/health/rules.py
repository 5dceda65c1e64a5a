"""What a health rule is, and when a signal meets it.

The rules themselves are in ``rules.toml``. PURE.

By default, XIDs of applications never cordon. Otherwise one buggy job would close all its nodes.
"""

import operator
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from workers.contract.health import HealthAction, Remedy

ValueTest = bool | int | str | list[int | str]
COMPARISONS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


@dataclass(frozen=True)
class HealthSignal:
    """The values of one part of a node at one poll, or one line of the kernel log."""

    name: str
    subject: str
    values: Mapping[str, Any]

    def fill(self, template: str) -> str:
        """Put the signal's subject and values into a template. A missing one reads "unknown"."""
        return template.format_map(
            defaultdict(lambda: "unknown", self.values, subject=self.subject)
        )


@dataclass(frozen=True)
class Rule:
    """Says which signal raises a condition, and what KeepStep then does.

    docs/reference/node-health.md explains the fields.
    """

    signal: str
    when: dict[str, ValueTest]
    action: HealthAction
    message: str
    remedy: str
    reason: str = ""
    enforce: bool = False
    fatal: bool = False
    repair: Remedy | None = None
    latch: Literal["no", "until_reboot", "until_cleared"] = "no"
    overrules: bool = False
    # for signals that are polled
    polls: int = 3
    quiet_seconds: float = 120.0
    stays_while: dict[str, ValueTest] | None = None
    # for lines of the kernel log; a ``count`` above 1 also counts polls
    count: int = 1
    window_seconds: float = 3600.0
    fallback: bool = False


@dataclass(frozen=True)
class HealthConfig:
    """The content of ``rules.toml``, which explains it. ``rules``: by condition type."""

    poll_seconds: float
    probe_timeout_seconds: float
    start_delay_seconds: float
    check_timeout_seconds: float
    load_seconds: float
    site_check_seconds: float
    rules: dict[str, Rule]
    minimum_gb_per_second: dict[str, float] = field(default_factory=dict)
    cloud: Literal["auto", "none", "aws", "google", "azure"] = "auto"
    metadata_url: str = "http://169.254.169.254"


def passes_all_tests(signal: HealthSignal, tests: Mapping[str, ValueTest]) -> bool | None:
    """Return whether the signal's values pass all tests.

    Return None if that depends on a value that could not be read.
    """
    results = {
        passes_test(signal.values[name], test) if name in signal.values else None
        for name, test in tests.items()
    }
    if False in results:
        return False
    if None in results:
        return None
    return True


def passes_test(value: Any, test: ValueTest) -> bool:
    """Return whether a value passes a rule's test.

    A test is a value, a list of values, a comparison such as "< 5", or "~ " and a regex.
    """
    if isinstance(test, list):
        return value in test
    sign, _, operand = str(test).partition(" ")
    if sign == "~":
        return re.search(operand, value) is not None
    if sign in COMPARISONS:
        return bool(COMPARISONS[sign](value, float(operand)))
    return bool(value == test)
