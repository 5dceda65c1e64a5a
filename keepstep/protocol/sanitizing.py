"""Makes a value that comes from a job fit its declared type. PURE.

Every number and text of the result can be stored in SQL, sent as JSON, and used as a date. One bad
value costs as little as possible: a collection loses that item, and a field gets its default. Only
a bad field without a default spoils the record that holds it.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from functools import cache, partial
from types import NoneType
from typing import Annotated, Any, get_args, get_origin, get_type_hints

MAX_INTEGER = 2**53 - 1  # larger numbers lose precision in some JSON parsers
LATEST_TIME = 1e11  # Unix seconds; its year still has four digits
SMALLEST_FLOAT = 1e-12  # smaller ones become 0, so that no quotient is infinite
CUT_MARK = " [cut]"


@dataclass(frozen=True)
class ValueLimits:
    """Limits for a type in ``Annotated``.

    They give the range of a number, or (``high``) the greatest length of a text or a collection.
    """

    high: float
    low: float = 0


_INTEGER = ValueLimits(MAX_INTEGER, low=-1)  # -1 is the generation before the first
_FLOAT = ValueLimits(LATEST_TIME, low=-1e10)  # durations are negative if clocks disagree
_TEXT = ValueLimits(20_000)
_COLLECTION = ValueLimits(1 << 17)
_ANY_FLOAT = ValueLimits(float("inf"))
MetricValue = Annotated[float, _ANY_FLOAT]  # a loss may be tiny, huge or NaN

Problems = list[str]
Sanitizer = Callable[[Any, Problems], Any]


def sanitize(kind: Any, value: Any, name: str) -> tuple[Any, Problems]:
    """Return ``value`` as a valid instance of the type ``kind``, and a list of what was left out.

    ``value`` may also be parsed JSON. Problems and errors call it ``name``, and never quote it.
    Raises ValueError if nothing is left.
    """
    problems: Problems = []
    return _build_sanitizer(kind, name)(value, problems), problems


def parse_json(data: bytes, name: str) -> Any:
    """Parse a job's JSON. Raises ValueError, also if it is nested too deeply."""
    try:
        return json.loads(data)
    except (ValueError, RecursionError):
        raise ValueError(f"{name} is not valid JSON") from None


def cut_text(text: str, limit: int) -> str:
    """Return at most ``limit`` characters, with a mark if some are missing."""
    return text if len(text) <= limit else text[: limit - len(CUT_MARK)] + CUT_MARK


def quote_job_text(text: str) -> str:
    """Put text that a job can choose into quotes that it cannot end, so it cannot pose as ours."""
    inner = text.replace('"', "'")
    return f'"{inner}"' if inner else ""


def escape_text(text: str) -> str:
    """Escape NUL and lone surrogates, which databases and most encoders refuse."""
    if text.isascii() and "\0" not in text:
        return text
    return text.encode("utf-8", "backslashreplace").decode().replace("\0", "\\x00")


@cache
def _build_sanitizer(kind: Any, name: str, limits: ValueLimits | None = None) -> Sanitizer:
    """Return a function that makes a value fit the type annotation ``kind``.

    That function takes the value and a list, to which it adds what it has left out. It raises
    ValueError if nothing is left. Its messages call the value ``name``.
    """
    origin = get_origin(kind)
    type_arguments = get_args(kind)
    if origin is Annotated:
        base_type, *notes = type_arguments
        declared_limits = next((note for note in notes if isinstance(note, ValueLimits)), None)
        return _build_sanitizer(base_type, name, declared_limits)
    if len(type_arguments) == 2 and type_arguments[1] is NoneType:  # X | None
        sanitize_present = _build_sanitizer(type_arguments[0], name)
        return lambda value, problems: None if value is None else sanitize_present(value, problems)
    if origin is tuple and type_arguments[-1] is not Ellipsis:  # a tuple of fixed length
        return partial(
            _sanitize_tuple, name, [_build_sanitizer(part, name) for part in type_arguments]
        )
    if origin in (tuple, list, frozenset, dict):
        # An item of a dict is a tuple[key type, value type].
        item = tuple.__class_getitem__(type_arguments) if origin is dict else type_arguments[0]
        return partial(
            _sanitize_collection, name, origin, limits or _COLLECTION, _build_sanitizer(item, name)
        )
    if is_dataclass(kind):
        return _build_record_sanitizer(kind, name)
    if issubclass(kind, Enum):
        return partial(_sanitize_enum, name, {member.value: member for member in kind})
    plain: dict[type, Sanitizer] = {
        int: partial(_sanitize_integer, name, limits or _INTEGER),
        float: partial(_sanitize_float, name, limits or _FLOAT),
        str: partial(_sanitize_text, name, limits or _TEXT),
        bytes: partial(_require_type, name, bytes),
        bool: partial(_require_type, name, bool),
    }
    return plain[kind]


def _build_record_sanitizer(kind: Any, name: str) -> Sanitizer:
    """Return the sanitizer for the dataclass ``kind``. It takes an instance or a dict.

    A bad field gets its default. If it has none, the whole record is refused.
    """
    hints = get_type_hints(kind, include_extras=True)
    sanitizers = {
        field.name: _build_sanitizer(hints[field.name], f"{name}.{field.name}")
        for field in fields(kind)
    }
    required = {
        field.name
        for field in fields(kind)
        if field.default is MISSING and field.default_factory is MISSING
    }

    def sanitize_record(value: Any, problems: Problems) -> Any:
        given = vars(value) if isinstance(value, kind) else value
        if not isinstance(given, dict) or not required <= given.keys():
            raise ValueError(f"{name} is not a complete record")
        valid = {}
        for field, sanitizer in sanitizers.items():
            try:
                if field in given:
                    valid[field] = sanitizer(given[field], problems)
            except ValueError as error:
                if field in required:
                    raise
                problems.append(str(error))
        return kind(**valid)

    return sanitize_record


def _sanitize_collection(
    name: str,
    kind: type,
    limits: ValueLimits,
    sanitize_item: Sanitizer,
    value: Any,
    problems: Problems,
) -> Any:
    """Return a ``kind`` with the valid items of ``value``. If it has too many, keep the last."""
    accepted_types = (dict,) if kind is dict else (tuple, list, set, frozenset)
    if not isinstance(value, accepted_types):
        raise ValueError(f"{name} is not a collection")
    items = list(value.items() if isinstance(value, dict) else value)
    if len(items) > limits.high:
        problems.append(f"{name} has more than {limits.high:g} items")
    valid = []
    for item in items[-int(limits.high) :]:  # the newest come last
        try:
            valid.append(sanitize_item(item, problems))
        except ValueError as error:
            problems.append(str(error))
    return kind(valid)


def _sanitize_tuple(
    name: str, sanitizers: list[Sanitizer], value: Any, problems: Problems
) -> tuple[Any, ...]:
    if not isinstance(value, tuple | list) or len(value) != len(sanitizers):
        raise ValueError(f"{name} does not have {len(sanitizers)} parts")
    return tuple(
        sanitizer(part, problems) for sanitizer, part in zip(sanitizers, value, strict=True)
    )


def _sanitize_enum(name: str, members: dict[str, Enum], value: Any, _: Problems) -> Enum:
    if not isinstance(value, str) or value not in members:
        raise ValueError(f"{name} has an unknown value")
    return members[value]


def _sanitize_integer(name: str, limits: ValueLimits, value: Any, _: Problems) -> int:
    if not isinstance(value, int) or not limits.low <= value <= limits.high:
        raise ValueError(f"{name} is not a whole number from {limits.low:g} to {limits.high:g}")
    return int(value)


def _sanitize_float(name: str, limits: ValueLimits, value: Any, _: Problems) -> float:
    if not (isinstance(value, float) or (isinstance(value, int) and abs(value) <= MAX_INTEGER)):
        raise ValueError(f"{name} is not a number")
    # Such a field takes every float as it is, even NaN and infinity.
    if limits is _ANY_FLOAT:
        return float(value)
    if not limits.low <= value <= limits.high:
        raise ValueError(f"{name} is not a number from {limits.low:g} to {limits.high:g}")
    # A tiny value becomes 0, so that no quotient with it is infinite.
    return float(value) if abs(value) >= SMALLEST_FLOAT else 0.0


def _sanitize_text(name: str, limits: ValueLimits, value: Any, _: Problems) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{name} is not a text")
    return cut_text(escape_text(value), int(limits.high))


def _require_type(name: str, kind: type, value: Any, _: Problems) -> Any:
    if type(value) is not kind:
        raise ValueError(f"{name} does not have the type {kind.__name__}")
    return value
