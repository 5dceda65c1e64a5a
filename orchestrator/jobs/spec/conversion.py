"""Gives a value as it was written the type of its field. PURE.

A text field takes a number as text, and a number field parses text. The end of a field's name is
its unit, as in ``run_hours``, so such a field also takes a clock time or a value with a unit.
"""

import json
import re
from functools import cache
from typing import Annotated, Any, get_args, get_origin

from pydantic import BaseModel, SecretStr

from keepstep.common.validation import read_number
from orchestrator.jobs.spec.value_types import make_spec_error

BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
SECONDS = {
    **dict.fromkeys(("s", "sec", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86400),
}
# As in Slurm, all sizes are binary.
GIBIBYTES = {
    prefix + ending: 1024**power
    for power, prefix in enumerate("mgt", start=-1)
    for ending in ("", "b", "i", "ib")
}
_WITH_UNIT = re.compile(r"(\d{1,15}(?:\.\d+)?) ?([a-z]+)")
# Slurm's HOURS:MINUTES:SECONDS and DAYS-HOURS[:MINUTES[:SECONDS]]
_CLOCK_TIME = re.compile(r"(?:(\d{1,9})-|(?=.*:.*:))(\d{1,9})(?::(\d{1,9})(?::(\d{1,2}))?)?")


def convert_value(value: Any, name: str, types: frozenset[Any]) -> Any:
    """Return ``value`` as one of ``types``, or unchanged if it means none of them.

    ``name``: of the field. ``types``: from ``list_types``.
    """
    # Null is a list or a section without entries, unless it has a meaning of its own.
    if value is None and tuple in types:
        return ()
    if value is None and (dict in types or types == {BaseModel}):
        return {}
    if isinstance(value, dict) and dict in types:
        return {key: _convert_scalar(entry, "", types) for key, entry in value.items()}
    if isinstance(value, list | tuple) and tuple in types:
        return [_convert_scalar(entry, "", types) for entry in value]
    return _convert_scalar(value, name, types)


@cache
def list_types(model: type[BaseModel], name: str) -> frozenset[Any]:
    """Return the types in a field's annotation, at any depth. A section counts as BaseModel."""
    types = set()
    pending: list[Any] = [model.model_fields[name].annotation]
    while pending:
        kind = pending.pop()
        is_section = isinstance(kind, type) and issubclass(kind, BaseModel)
        types.add(BaseModel if is_section else get_origin(kind) or kind)
        pending += get_args(kind)[: 1 if get_origin(kind) is Annotated else None]
    return frozenset(types)


def _convert_scalar(value: Any, name: str, types: frozenset[Any]) -> Any:
    if types & {str, SecretStr}:
        return json.dumps(value) if isinstance(value, int | float) else value
    if bool in types and isinstance(value, str):
        return BOOLEANS.get(value.lower(), value)
    if types & {int, float}:
        number = read_number(value)
        return _read_with_unit(number, name) if isinstance(number, str) else number
    return value


def _read_with_unit(text: str, name: str) -> float | str:
    own_unit = name.rpartition("_")[2]
    units = SECONDS if own_unit in SECONDS else GIBIBYTES if own_unit in GIBIBYTES else {}
    if (match := _WITH_UNIT.fullmatch(text.lower())) and match[2] in units:
        return float(match[1]) * units[match[2]] / units[own_unit]
    if units is SECONDS and (match := _CLOCK_TIME.fullmatch(text)):
        days, hours, minutes, seconds = map(int, match.groups("0"))
        return (((days * 24 + hours) * 60 + minutes) * 60 + seconds) / SECONDS[own_unit]
    if units is SECONDS and re.fullmatch(r"\d{1,9}:\d\d", text):
        raise make_spec_error(
            f"{text} is ambiguous, because Slurm reads it as minutes and seconds; "
            f"write {text}:00 for hours and minutes, or else 0:{text}"
        )
    return text
