"""The fields of a job spec by their dotted names: changes them, and finds duplicates. PURE.

`--set` and a retry change fields. A JSON merge patch would not do: its null always removes, but
``checkpoint.every_steps: null`` has a meaning.

Readers of JSON and YAML disagree about a key that occurs twice: they take the first value, the
last, or both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

# Mappings with the user's own names; a change to null removes an entry.
USER_NAMED_SECTIONS = ("env", "secrets", "labels", "inputs", "outputs")
FieldPath = tuple[str, ...]


class ChangeError(ValueError):
    """The change of the dotted name ``field`` is not possible."""

    def __init__(self, path: FieldPath, message: str) -> None:
        self.field = hide_misplaced_secret(".".join(path))
        self.message = message
        super().__init__(f"{self.field}: {message}")


def change_fields(spec: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``spec`` with new values by dotted name. Raises ChangeError.

    A mapping changes only the entries that it names: `env: {LR: 1}` is the same as `env.LR: 1`.
    """
    changed_spec = dict(spec)
    changed_paths = set()
    for path, value in list_changes(changes):
        if path in changed_paths:
            raise ChangeError(path, "is changed twice; give one value")
        changed_paths.add(path)
        _set_field(changed_spec, path, value)
    return changed_spec


def list_changes(changes: Mapping[str, Any]) -> Iterator[tuple[FieldPath, Any]]:
    """Yield the path and the value of each change. A section yields one for each entry."""
    for name, value in changes.items():
        # The last part may contain dots, as the names of labels do.
        is_user_named = name.partition(".")[0] in USER_NAMED_SECTIONS
        path = tuple(name.split(".", maxsplit=1 if is_user_named else 2))
        if len(path) == 1 and isinstance(value, Mapping):
            yield from (((name, str(key)), entry) for key, entry in value.items())
        else:
            yield path, value


def _set_field(spec: dict[str, Any], path: FieldPath, value: Any) -> None:
    """Set or remove one field. The sections on its path are replaced by copies."""
    *section_names, name = path
    section = spec
    for section_name in section_names:
        entries = section.get(section_name)
        if not isinstance(entries, dict | None):
            raise ChangeError(path, f"cannot be set, because {section_name} is not a mapping")
        section[section_name] = dict(entries or {})
        section = section[section_name]
    if value is not None or not section_names or path[0] not in USER_NAMED_SECTIONS:
        section[name] = value
    elif name in section:
        del section[name]
    else:
        raise ChangeError(path, "does not exist, so it cannot be removed")


def is_variable_name(name: object) -> bool:
    """Return whether ``name`` is valid for an environment variable.

    Under ``secrets``, an invalid name may be a secret value in the wrong place. Never print it.
    """
    return isinstance(name, str) and name.isascii() and name.isidentifier()


def hide_misplaced_secret(field: str) -> str:
    """Return a dotted field name for an error, or only "secrets" if the key may be a secret."""
    section, _, name = field.partition(".")
    return field if section != "secrets" or is_variable_name(name) else section


TWICE = "is given twice; remove one"
LONGEST_PATH = 300  # characters; a path is copied for each entry below it


class KeyValuePairs(list[tuple[Any, Any]]):
    """A mapping as it was written, with all its duplicate keys."""


def find_duplicate_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yield the dotted paths of duplicate keys, without looking below them.

    Under `secrets`, a secret value may stand in the place of a key. So validate first, or do not
    show the key.
    """
    if isinstance(value, KeyValuePairs):
        counts = Counter(name for name, _ in value)
        yield from (_extend_path(path, name) for name, count in counts.items() if count > 1)
        children: Iterable[tuple[Any, Any]] = [
            (name, item) for name, item in value if counts[name] == 1
        ]
    else:
        children = enumerate(value) if isinstance(value, list) else ()
    for name, item in children:
        yield from find_duplicate_keys(item, f"{_extend_path(path, name)}.")


def _extend_path(path: str, name: object) -> str:
    """Return ``path + name``, cut off with "..." after LONGEST_PATH characters."""
    extended = path + str(name)[: LONGEST_PATH + 1]
    return extended if len(extended) <= LONGEST_PATH else f"{extended[:LONGEST_PATH]}..."
