"""Builds an answer from the fields of the same name in a domain object."""

from __future__ import annotations

from enum import Enum
from functools import cache
from typing import Any, TypeVar, cast, get_type_hints

from api.http.timestamps import format_optional_utc
from keepstep.schemas.formats import Time

Answer = TypeVar("Answer")


def copy_fields(shape: type[Answer], source: object, /, **derived: Any) -> Answer:
    """Return an answer of the TypedDict ``shape``.

    Each field comes from ``derived``, or else from the attribute of that name in ``source``. Unix
    seconds in a field of type ``Time`` become text, and the member of an enum becomes its value.
    mypy cannot check the types, so ``tests/api/rest/test_schemas.py`` does.
    """
    answer = {}
    for name, is_time in _list_fields(cast(type, shape)):
        value = derived.pop(name) if name in derived else getattr(source, name)
        if is_time:
            value = format_optional_utc(value)
        answer[name] = value.value if isinstance(value, Enum) else value
    if derived:
        raise TypeError(f"{shape.__name__} has no field {', '.join(derived)}")
    return cast(Answer, answer)


@cache
def _list_fields(shape: type) -> list[tuple[str, bool]]:
    """Return the name of each field, and whether it is a time."""
    hints = get_type_hints(shape, include_extras=True)
    return [(name, hint in (Time, Time | None)) for name, hint in hints.items()]
