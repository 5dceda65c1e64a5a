"""Turns validation errors into one message for each bad field, with the limit and the remedy. PURE.

For a field that the job spec had in 0.3, the message says what to do instead.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from difflib import get_close_matches
from typing import Any, get_args, get_origin

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from orchestrator.jobs.spec.job_spec import JobSpec
from orchestrator.jobs.spec.sections import After, public_fields
from orchestrator.jobs.spec.value_types import is_env_name

# By dotted name. A migration removes the same fields from stored specs.
REMEDY_BY_REMOVED_FIELD: dict[str, str] = {
    "sweep": (
        "use `keepstep submit` or `Client.submit_sweep`, which turn a sweep into ordinary jobs. "
        "Or submit each job yourself, with `labels` and `max_parallel`"
    ),
    "study": "run `keepstep study KIND FILE`, which submits ordinary jobs",
    "trial.fingerprints": "`keepstep study resume` now reads the `verification` of an incident",
    "left_out": "remove it, or upgrade the client that has filled it in",
    "restart.keep_gb": (
        "KeepStep no longer copies a script's files. Save under new names, "
        "or forbid restarts with restart.enabled: false"
    ),
}


MAX_PROBLEMS = 100  # problems to report
MAX_COMPARED = 100  # characters of an unknown field's name; comparing needs 40 bytes for each
TEXT_BY_ERROR_TYPE: dict[
    str, str
] = {  # by pydantic's error type; the field's description adds the limit
    "missing": "is required",
    "int_type": "must be a whole number, such as 1000 or 1e3",
    "int_from_float": "must be a whole number (no fraction)",
    "int_parsing": "must be a whole number",
    "int_parsing_size": "is out of range",
    "bool_type": "must be true or false",
    "bool_parsing": "must be true or false",
    "enum": "is not one of the known values",
    "float_type": "must be a number, such as 1.5",
    "finite_number": "must be a finite number",
    "string_type": "must be a string; put it in quotes",
    "string_unicode": "must be valid Unicode without lone surrogates",
    "tuple_type": "must be a list",
    "list_type": "must be a list",
    "dict_type": "must be a mapping of names to strings",
    "model_type": "must be a mapping; leave it out for the defaults",
    "model_attributes_type": "must be a mapping; leave it out for the defaults",
    "string_pattern_mismatch": "does not have the right form",
    "string_too_short": "is too short",
    "string_too_long": "is too long",
    "too_short": "has too few entries",
    "too_long": "has too many entries",
    "greater_than": "is out of range",
    "greater_than_equal": "is out of range",
    "less_than": "is out of range",
    "less_than_equal": "is out of range",
    "literal_error": "is not one of the known values",
    "none_required": "must be left out",
}


@dataclass(frozen=True)
class FieldError:
    """An error in ``field``: a dotted name like ``resources.nodes``; empty for the whole body."""

    field: str
    message: str


class InvalidSpecError(ValueError):
    """The spec was refused. ``problems`` has one entry for each bad field."""

    def __init__(self, *problems: FieldError) -> None:
        super().__init__("; ".join(f"{problem.field}: {problem.message}" for problem in problems))
        self.problems = problems


def section_model(info: FieldInfo) -> type[BaseModel] | None:
    """Return the model of a field that is a spec section, even an optional one; else None."""
    if get_origin(info.annotation) is tuple:  # a list of sections is not a section
        return None
    for kind in (info.annotation, *get_args(info.annotation)):
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return kind
    return None


def list_field_errors(error: ValidationError, model: type[BaseModel] = JobSpec) -> list[FieldError]:
    """Turn pydantic's error into one ``FieldError`` for each bad field of ``model``, in order.

    Return at most ``MAX_PROBLEMS`` + 1, so that callers notice if there are more.
    """
    return describe_errors(error.errors(include_url=False), model)


def describe_errors(items: Iterable[Any], model: type[BaseModel]) -> list[FieldError]:
    """Do what ``list_field_errors`` does, with the items of pydantic's error."""
    errors: dict[str, FieldError] = {}
    for item in items:
        path, info, section = _locate_field(item["loc"], model)
        if path[:1] == ["secrets"] and not all(map(is_env_name, path[1:])):
            path = ["secrets"]  # an invalid name may be a secret's value, so do not show it
        context = item.get("ctx", {})
        # KeepStep's own validators may name another field than the one that was being validated.
        name = context.get("field") or ".".join(path)
        # A list also counts as too short if its entries were refused, and they have their own
        # errors.
        is_follow_up = item["type"] == "too_short" and any(
            other.startswith(f"{name}.") for other in errors
        )
        # Each branch of a union reports the same field.
        if name not in errors and not is_follow_up:
            errors[name] = FieldError(name, _describe_error(item, info, section))
            if len(errors) > MAX_PROBLEMS:
                break
    return list(errors.values())


def _locate_field(
    loc: tuple[int | str, ...], section: type[BaseModel]
) -> tuple[list[str], FieldInfo | None, type[BaseModel]]:
    """Follow the location of a pydantic error down from the model ``section``.

    Return the path without pydantic's union tags, the field there (None if it is unknown), and the
    section that contains it.
    """
    path: list[str] = []
    for depth, part in enumerate(loc):
        path.append(str(part))
        info = section.model_fields.get(str(part))
        if info is None:
            return path, None, section
        remaining = loc[depth + 1 :]
        container = get_origin(info.annotation)
        if container is tuple and get_args(info.annotation)[0] is After and remaining:
            # The error is in one entry of `after`, which is a section of its own.
            index = str(remaining[0])
            entry_path, entry_info, section = _locate_field(remaining[1:], After)
            return [*path, index, *entry_path], entry_info if entry_path else info, section
        # Go down into a section. Any other field ends the path, except for an index or a key.
        inner = section_model(info)
        if inner is not None:
            if not remaining:
                return path, info, section
            section = inner
            continue
        # Add the entry's index or key, but not the marker "[key]" that pydantic gives a bad key.
        if container in (tuple, dict):
            path += [str(key) for key in remaining if key != "[key]"]
        return path, info, section
    return path, None, section


def _describe_error(item: Any, info: FieldInfo | None, section: type[BaseModel]) -> str:
    """Return the message for one pydantic error. ``info``: its field in ``section``, if known."""
    if item["type"] == "keepstep":  # from ``make_spec_error``
        return str(item["msg"])
    if item["type"] == "json_invalid":  # its input is the whole text, which may hold a secret
        return f"not valid JSON in UTF-8: {item['ctx']['error']}"
    if item["type"] == "extra_forbidden":
        if remedy := REMEDY_BY_REMOVED_FIELD.get(".".join(map(str, item["loc"]))):
            return f"was removed in 0.4; {remedy}"
        return _describe_unknown_field(str(item["loc"][-1]), section)
    if item["type"] in ("model_type", "model_attributes_type") and info is None:
        return f"{'the job spec' if section is JobSpec else 'the body'} must be a mapping of fields"
    return describe_field_error(item, info.description if info is not None else None)


def _describe_unknown_field(name: str, section: type[BaseModel]) -> str:
    """Return the message for an unknown field. It suggests a similar one, or else lists all."""
    known = list(public_fields(section))
    # Look for a typo first. The name is cut, because comparing a huge one takes much memory.
    similar = get_close_matches(name[:MAX_COMPARED].lower(), known, n=1, cutoff=0.75)
    similar = similar or _find_longer_names(name.lower(), section)
    if similar:
        return f"unknown field; did you mean `{similar[0]}`?"
    return f"unknown field; known here: {', '.join(known) or 'none'}"


def _find_longer_names(name: str, section: type[BaseModel]) -> list[str]:
    """Return the dotted names of fields in and below ``section`` whose first word is ``name``."""
    matches = []
    for field, info in public_fields(section).items():
        if field == name or field.startswith(f"{name}_"):
            matches.append(field)
        inner = section_model(info)
        if inner is not None:
            matches += [f"{field}.{below}" for below in _find_longer_names(name, inner)]
    return matches


def describe_field_error(item: Any, allowed: str | None) -> str:
    """Describe one item of pydantic's errors: what is wrong, the given value, and what is allowed.

    ``allowed``: the description of the field. Its first sentence and those with numbers are shown.
    """
    what = TEXT_BY_ERROR_TYPE.get(item["type"], item["msg"])
    # Never repeat a secret.
    show_value = item["type"] != "missing" and item["loc"][:1] != ("secrets",)
    given = f", got {_abbreviate_value(item['input'])}" if show_value else ""
    if item["type"] in ("literal_error", "enum"):
        return f"{what}{given}{_suggest_value(item)}"
    if allowed and item["type"] != "string_pattern_mismatch":
        first, *others = allowed.removesuffix(".").split(". ")
        limits = [sentence for sentence in others if re.search(r"\d", sentence)]
        allowed = ". ".join([first, *limits]) + "."
    return f"{what}{given}" + (f". Allowed: {allowed}" if allowed else "")


def _suggest_value(item: Any) -> str:
    """Return the clause with the known value that is most like the given one, or else with all."""
    expected = item["ctx"]["expected"]
    given = item["input"][:MAX_COMPARED].lower() if isinstance(item["input"], str) else ""
    known = {value.lower(): value for value in re.findall(r"'([^']*)'", expected)}
    similar = get_close_matches(given, known, n=1, cutoff=0.75)
    return f"; did you mean {known[similar[0]]!r}?" if similar else f". Allowed: {expected}"


def _abbreviate_value(value: object) -> str:
    try:
        text = ascii(value) if isinstance(value, str) else repr(value)
    except RecursionError, ValueError:  # nested too deeply, or a number with thousands of digits
        return f"a {type(value).__name__} that is too large to show"
    return text if len(text) <= 60 else f"{text[:57]}..."
