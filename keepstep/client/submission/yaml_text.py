"""Reads and writes YAML 1.2 and JSON, and loses nothing of how a value was written. PURE.

A number or a boolean stays text unless JSON would spell it the same way. So 3 and true are what
they seem, but 3.10, 0100, 1e5 and yes are text. The type of its field then decides what such a
value means.
"""

from __future__ import annotations

import io
import json
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, islice
from typing import Any

from ruamel.yaml import YAML, MappingNode, Node, ScalarNode, SequenceNode
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.parser import ParserError
from ruamel.yaml.scanner import ScannerError

from keepstep.common.field_paths import KeyValuePairs, find_duplicate_keys
from keepstep.launcher.command.command_line import join_lines

MAX_VALUES = 100_000
MAX_LINES = 2000  # of a command to search for comments; twice as many as it may have words
MAX_DUPLICATES = 200  # to report; aliases can repeat one very often
_TAG = "tag:yaml.org,2002:"
_NULL = f"{_TAG}null"
_WRITTEN_TAGS = {_TAG + name for name in ("bool", "int", "float")}
_TEXT_TAGS = {_TAG + name for name in ("str", "timestamp", "merge", "value")}
_JSON_SCALAR = re.compile(r"true|false|-?(0|[1-9][0-9]{0,30})(\.[0-9]+)?")
_UNKNOWN_TAG = "unknown alias (*) or tag (!); put text that starts with * or ! into quotes"


class BadYamlError(ValueError):
    """Says what is wrong and where. It never quotes the line, which may hold a secret."""

    def __init__(self, problem: str, mark: Any = None) -> None:
        place = f"line {mark.line + 1}, column {mark.column + 1}: " if mark else ""
        super().__init__(place + problem)


def parse_scalar(text: str) -> str | float | bool:
    """Return a number or a boolean if ``text`` is its only spelling, and else ``text``."""
    value: str | float | bool = json.loads(text) if _JSON_SCALAR.fullmatch(text) else text
    return value if json.dumps(value) == text else text


def parse_yaml(text: str) -> tuple[Any, list[str]]:
    """Return a document's value, and the dotted names of the keys that occur twice.

    Raises BadYamlError.
    """
    try:
        written = _parse_pairs(text)
        return _merge_pairs(written), list(islice(find_duplicate_keys(written), MAX_DUPLICATES))
    except RecursionError:
        raise BadYamlError("it is nested too deeply, or an alias (*) contains itself") from None


def format_yaml(value: Any, inline_lists: bool = False) -> str:
    """Return JSON values as YAML. ``inline_lists``: write the innermost collections in one line."""
    yaml = YAML(typ="safe", pure=True)
    yaml.default_flow_style = None if inline_lists else False
    yaml.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
    yaml.width = 120
    with io.StringIO() as output:
        yaml.dump(value, output)
        return output.getvalue()


def _parse_pairs(text: str) -> Any:
    # JSON gets its own parser, because YAML would not join the two halves of an escaped emoji.
    with suppress(ValueError):
        return json.loads(
            text,
            object_pairs_hook=KeyValuePairs,
            parse_int=parse_scalar,
            parse_float=parse_scalar,
            parse_constant=str,
        )
    yaml = YAML(typ="safe", pure=True)
    yaml.composer.warn_double_anchors = False  # YAML allows them, and the warning quotes the line
    try:
        root = yaml.compose(text)
    except MarkedYAMLError as error:
        raise BadYamlError(_describe_problem(error, text), error.problem_mark) from None
    except (YAMLError, ValueError, OverflowError, AssertionError):
        raise BadYamlError("it has a version or characters that YAML does not allow") from None
    if isinstance(root, MappingNode):
        # A section whose lines are all commented out sets nothing, unlike a written null.
        root.value = [(key, node) for key, node in root.value if node.tag != _NULL or node.value]
        for key, node in root.value:
            if key.value == "command" and getattr(node, "style", None) in (">", "'", '"'):
                node.value = _unfold_command(node, text)
    return root and _read_node(root, count())


def _describe_problem(error: MarkedYAMLError, text: str) -> str:
    if "'\\t'" in str(error.problem):
        return "YAML allows no tab here; use spaces"
    if error.context == "expected a single document in the stream":
        return "a file can have only one job; remove this `---`"
    # Other errors quote the alias or tag, which may be a secret that starts with * or !.
    is_syntax_error = isinstance(error, ScannerError | ParserError)
    if not is_syntax_error or "tag handle" in error.problem:
        return _UNKNOWN_TAG
    hint = "; replace the file's no-break spaces (U+00A0) with plain ones" if "\xa0" in text else ""
    return f"{error.problem}{hint}"


def _read_node(node: Node, counter: Iterator[int]) -> Any:
    if next(counter) > MAX_VALUES:
        raise BadYamlError(
            f"more than {MAX_VALUES} values, counting all that an alias (*) stands for"
        )
    if isinstance(node, SequenceNode) and node.tag == f"{_TAG}seq":
        return [_read_node(item, counter) for item in node.value]
    if isinstance(node, MappingNode) and node.tag == f"{_TAG}map":
        return KeyValuePairs(
            (_read_key(key), _read_node(item, counter)) for key, item in node.value
        )
    if not isinstance(node, ScalarNode) or node.tag not in {*_WRITTEN_TAGS, *_TEXT_TAGS, _NULL}:
        raise BadYamlError(_UNKNOWN_TAG, node.start_mark)
    if node.tag == _NULL:
        return None
    return parse_scalar(node.value) if node.tag in _WRITTEN_TAGS else node.value


def _read_key(node: Node) -> str:
    if not isinstance(node, ScalarNode):
        raise BadYamlError("a key must be text; quote text that starts with {", node.start_mark)
    return str(node.value)


def _merge_pairs(written: Any) -> Any:
    """Turn each ``KeyValuePairs`` into a dictionary, with the entries that its `<<` stands for."""
    if not isinstance(written, KeyValuePairs):
        return list(map(_merge_pairs, written)) if isinstance(written, list) else written
    entries = {name: _merge_pairs(value) for name, value in written}
    bases = entries.pop("<<", [])
    for base in bases if isinstance(bases, list) else [bases]:
        if not isinstance(base, dict):
            raise BadYamlError("`<<` needs a mapping, or a list of mappings")
        entries = base | entries
    return entries


def _unfold_command(node: ScalarNode, text: str) -> str:
    """Return a command whose lines YAML has folded, as its author means it.

    Folding keeps the break before an indented line, and lets a comment swallow all later lines.
    """
    lines = text[node.start_mark.index + 1 : node.end_mark.index].splitlines()
    pieces = []
    end = 0
    # Skip the rest of the line with `>`, or else the line with the closing quote.
    for line in map(str.strip, lines[1:MAX_LINES] if node.style == ">" else lines[:-1][:MAX_LINES]):
        start = end
        end = max(start, node.value.find(line, start) + len(line))
        pieces += [node.value[start:end], "\n" if re.search(r"(?<!\S)#", line) else ""]
    return join_lines("".join(pieces) + node.value[end:], is_folded=len(lines) > 1)
