"""Reads and validates the files that operators write: rule overrides and recorded devices.

Runs in the server, not in monitors.
"""

import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from string import Formatter
from typing import Any

from pydantic import TypeAdapter, ValidationError
from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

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
    "site_check_seconds": (0.05, 86_400),
}
RULE_RANGES = {
    "polls": (1, 100_000),
    "count": (1, 100),
    "quiet_seconds": (0, 86_400),
    "window_seconds": (1, 30 * 86_400),
}
_TYPE_NAMES: dict[type, str] = {float: "a number", str: "text", bool: "true or false"}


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
        *_describe_out_of_range(config, CONFIG_RANGES),
        *_describe_unknown("minimum_gb_per_second", config.minimum_gb_per_second, CHECKS),
    ]
    problems += [
        f"rules.{name}.{problem}"
        for name, rule in config.rules.items()
        for problem in _find_rule_problems(name, rule)
    ]
    if problems:
        raise _build_file_error(path, problems)
    return config


def _find_rule_problems(name: str, rule: Rule) -> Iterator[str]:
    """Yield "field: problem" for everything that is wrong with a rule."""
    if not re.fullmatch(r"[A-Z][A-Za-z0-9]{0,62}", name):
        yield "name: must be one word like GpuHot, with at most 63 letters and digits"
    yield from _describe_out_of_range(rule, RULE_RANGES)
    yield from _describe_unknown("signal", [rule.signal], SIGNALS)
    value_types = SIGNALS.get(rule.signal)
    if value_types is None:
        return
    # ``when`` begins a condition, and ``stays_while`` keeps it. Both test the signal's values.
    for field, tests in (("when", rule.when), ("stays_while", rule.stays_while or {})):
        yield from _describe_unknown(field, tests, value_types)
        for value_name, test in tests.items():
            if value_name in value_types and not _can_test_type(test, value_types[value_name]):
                type_name = _TYPE_NAMES[value_types[value_name]]
                yield (
                    f"{field}.{value_name}: is {type_name}, so {test!r} cannot test it; "
                    'use a value, a list, "< 5" or "~ pattern"'
                )
    for field in ("message", "reason"):
        yield from _find_template_problems(field, getattr(rule, field), ["subject", *value_types])


def _find_template_problems(field: str, template: str, names: Collection[str]) -> list[str]:
    """Return the problems of a text whose only placeholders may be ``{name}`` for ``names``."""
    try:
        parts = list(Formatter().parse(template))
    except ValueError as error:
        return [f"{field}: {error}; write values as {{name}}"]
    # A format or a conversion stays attached to its name, which makes that name unknown.
    placeholders = [
        f"{name}:{format_spec}{conversion or ''}".rstrip(":")
        for _text, name, format_spec, conversion in parts
        if name is not None
    ]
    return _describe_unknown(field, placeholders, names)


def _can_test_type(test: ValueTest, kind: type) -> bool:
    """Return whether a rule's test can be applied to values of the type ``kind``."""
    has_operator = isinstance(test, str) and re.match(r"(~|[<>]=?) ", test)
    if not has_operator:
        expected_values = test if isinstance(test, list) else [test]
        return all(_has_type(value, kind) for value in expected_values)
    try:
        passes_test(kind(), test)  # try it on an example: 0.0, "" or False
    except TypeError, ValueError, re.error:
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
        content = YAML(typ="safe", pure=True).load(path.read_text())
    except (OSError, ValueError, RecursionError, YAMLError) as error:
        raise HealthFileError(f"{path} cannot be read: {' '.join(str(error).split())}") from None
    frames: list[Frame] = _parse_content(path, list[Frame], content or [])
    problems = [
        f"{number}.{problem}"
        for number, frame in enumerate(frames)
        for problem in _find_frame_problems(frame)
    ]
    if problems:
        raise _build_file_error(path, problems)
    # The id changes whenever the file is written, which starts the playback over.
    return Recording(
        f"{info.st_mtime_ns}.{info.st_size}", tuple(sorted(frames, key=lambda frame: frame.at))
    )


def _find_frame_problems(frame: Frame) -> Iterator[str]:
    """Yield "field: problem" for each unknown name or wrong type in a frame of a recording."""
    yield from _describe_unknown("hanging_probes", frame.hanging_probes or (), PROBES)
    yield from _describe_unknown("failing_checks", frame.failing_checks or (), CHECKS)
    for signal, subjects in frame.changes.items():
        value_types = SIGNALS[signal]
        # None removes a subject or a value, so it needs no check.
        for values in filter(None, subjects.values()):
            yield from _describe_unknown(signal, values, value_types)
            wrongly_typed = [
                name
                for name, value in values.items()
                if name in value_types
                and value is not None
                and not _has_type(value, value_types[name])
            ]
            yield from (
                f"{signal}.{name}: must be {_TYPE_NAMES[value_types[name]]}"
                for name in wrongly_typed
            )


def _has_type(value: Any, kind: type) -> bool:
    if kind is float:  # any number of a sane size, but not a bool
        return type(value) in (int, float) and abs(value) < 2**64
    return type(value) is kind


def _describe_unknown(field: str, names: Iterable[str], known: Collection[str]) -> list[str]:
    return [
        f"{field}: {name!r} is unknown; use one of {', '.join(known)}"
        for name in names
        if name not in known
    ]


def _describe_out_of_range(values: object, ranges: Mapping[str, tuple[float, float]]) -> list[str]:
    return [
        f"{name}: must be from {low} to {high}"
        for name, (low, high) in ranges.items()
        if not low <= getattr(values, name) <= high
    ]


def _parse_content(path: Path, kind: Any, content: object) -> Any:
    """Return the content of the file ``path`` as an object of ``kind``. Raises HealthFileError."""
    try:
        return TypeAdapter(kind).validate_python(content, extra="forbid")
    except ValidationError as error:
        problems = [
            f"{'.'.join(map(str, detail['loc'])) or 'content'}: {detail['msg']}"
            for detail in error.errors()
        ]
    raise _build_file_error(
        path,
        [
            # This is pydantic's wording for an unknown field of a dataclass.
            problem.replace("Unexpected keyword argument", "there is no such field")
            for problem in problems
        ],
    )


def _build_file_error(path: Path, problems: list[str]) -> HealthFileError:
    return HealthFileError(f"{path}: {'. '.join(problems[:5])}")
