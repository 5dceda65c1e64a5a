"""Reads and validates the files that operators write: rule overrides and recorded devices.

Runs in the server, not in monitors.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from string import Formatter
from typing import Any

import yaml
from pydantic import TypeAdapter, ValidationError

from workers.health.check_runner import CHECKS
from workers.health.recording import Frame, Recording, apply_merge_patch
from workers.health.rules import HealthConfig, Rule, ValueTest, passes_test
from workers.health.signals import PROBES, SIGNALS

SHIPPED_RULES = Path(__file__).with_name("rules.toml")
EXAMPLES = Path(__file__).with_name("recordings")
RECORDING_BYTES = 2 << 20  # the server sends the recording with every poll
CONFIG_RANGES = {
    "poll_seconds": (0.05, 60),
    "probe_timeout_seconds": (0.1, 3600),
    "start_delay_seconds": (0, 3600),
    "check_timeout_seconds": (1, 600),
    "load_seconds": (0.1, 600),
}
RULE_RANGES = {
    "polls": (1, 100_000),
    "count": (1, 100),
    "quiet_seconds": (0, 86_400),
    "window_seconds": (1, 30 * 86_400),
}
_KINDS: dict[type, str] = {float: "a number", str: "text", bool: "true or false"}


class HealthFileError(ValueError):
    """An operator's rules or recording cannot be used.

    The message names the file, the field and what is allowed.
    """


def load_config(override: Path | None = None) -> HealthConfig:
    """Return the shipped rules with the operator's changes. Raises HealthFileError."""
    path = override or SHIPPED_RULES
    try:
        content = apply_merge_patch(
            tomllib.loads(SHIPPED_RULES.read_text()),
            tomllib.loads(override.read_text()) if override else {},
        )
    except (OSError, ValueError) as error:
        raise HealthFileError(f"{path} cannot be read: {error}") from None
    config: HealthConfig = _parse_content(path, HealthConfig, content)
    problems = [
        *_out_of_range(config, CONFIG_RANGES),
        *_describe_unknown("minimum_gb_per_second", config.minimum_gb_per_second, CHECKS),
    ]
    problems += [
        f"rules.{name}.{problem}"
        for name, rule in config.rules.items()
        for problem in _rule_problems(name, rule)
    ]
    if problems:
        raise _build_file_error(path, problems)
    return config


def _rule_problems(name: str, rule: Rule) -> Iterator[str]:
    if not re.fullmatch(r"[A-Z][A-Za-z0-9]{0,62}", name):
        yield "name: must be one word like GpuHot, with at most 63 letters and digits"
    yield from _out_of_range(rule, RULE_RANGES)
    yield from _describe_unknown("signal", [rule.signal], SIGNALS)
    kinds = SIGNALS.get(rule.signal)
    if kinds is None:
        return
    for field, tests in (("when", rule.when), ("stays_while", rule.stays_while or {})):
        yield from _describe_unknown(field, tests, kinds)
        for value, test in tests.items():
            if value in kinds and not _suits(test, kinds[value]):
                yield (
                    f"{field}.{value}: is {_KINDS[kinds[value]]}, so {test!r} cannot test it; "
                    'use a value, a list, "< 5" or "~ pattern"'
                )
    for field in ("message", "reason"):
        try:
            parts = list(Formatter().parse(getattr(rule, field)))
        except ValueError as error:
            yield f"{field}: {error}; write values as {{name}}"
        else:
            used = [
                f"{value}:{form}{how or ''}".rstrip(":")
                for _, value, form, how in parts
                if value is not None
            ]
            yield from _describe_unknown(field, used, ["subject", *kinds])


def _suits(test: ValueTest, kind: type) -> bool:
    if not (isinstance(test, str) and re.match(r"(~|[<>]=?) ", test)):
        return all(_has_type(value, kind) for value in (test if isinstance(test, list) else [test]))
    try:
        passes_test(kind(), test)
    except (TypeError, ValueError, re.error):
        return False
    return True


def load_recording(path: Path) -> Recording:
    """Return the recorded device in a file. Raises HealthFileError."""
    try:
        info = path.stat()
        if info.st_size > RECORDING_BYTES:
            raise ValueError(
                f"it has {info.st_size} bytes, and the limit is {RECORDING_BYTES}; "
                "remove some frames"
            )
        content = yaml.safe_load(path.read_text())
    except (OSError, ValueError, RecursionError, yaml.YAMLError) as error:
        raise HealthFileError(f"{path} cannot be read: {' '.join(str(error).split())}") from None
    frames: list[Frame] = _parse_content(path, list[Frame], content or [])
    problems = [
        f"{number}.{problem}"
        for number, frame in enumerate(frames)
        for problem in _frame_problems(frame)
    ]
    if problems:
        raise _build_file_error(path, problems)
    return Recording(
        f"{info.st_mtime_ns}.{info.st_size}", tuple(sorted(frames, key=lambda frame: frame.at))
    )


def _frame_problems(frame: Frame) -> Iterator[str]:
    yield from _describe_unknown("hanging_probes", frame.hanging_probes or (), PROBES)
    yield from _describe_unknown("failing_checks", frame.failing_checks or (), CHECKS)
    for signal, subjects in frame.changes.items():
        kinds = SIGNALS[signal]
        for values in filter(None, subjects.values()):
            yield from _describe_unknown(signal, values, kinds)
            wrong = [
                name
                for name, value in values.items()
                if name in kinds and value is not None and not _has_type(value, kinds[name])
            ]
            yield from (f"{signal}.{name}: must be {_KINDS[kinds[name]]}" for name in wrong)


def _has_type(value: Any, kind: type) -> bool:
    return (
        type(value) in (int, float) and abs(value) < 2**64 if kind is float else type(value) is kind
    )


def _describe_unknown(field: str, names: Iterable[str], known: Collection[str]) -> list[str]:
    return [
        f"{field}: {name!r} is unknown; use one of {', '.join(known)}"
        for name in names
        if name not in known
    ]


def _out_of_range(values: object, ranges: Mapping[str, tuple[float, float]]) -> list[str]:
    return [
        f"{name}: must be from {low} to {high}"
        for name, (low, high) in ranges.items()
        if not low <= getattr(values, name) <= high
    ]


def _parse_content(path: Path, kind: Any, content: object) -> Any:
    try:
        return TypeAdapter(kind).validate_python(content, extra="forbid")
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, one['loc'])) or 'content'}: {one['msg']}" for one in error.errors()
        ]
    raise _build_file_error(
        path,
        [
            problem.replace("Unexpected keyword argument", "there is no such field")
            for problem in problems
        ],
    )


def _build_file_error(path: Path, problems: list[str]) -> HealthFileError:
    return HealthFileError(f"{path}: {'. '.join(problems[:5])}")
