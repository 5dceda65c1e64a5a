"""Loads the YAML of job files and `--set`. It has only the values of JSON."""

from __future__ import annotations

from typing import Any, ClassVar

import yaml

MAX_VALUES = 100_000
TAGS = {
    f"tag:yaml.org,2002:{name}" for name in ("null", "bool", "int", "float", "str", "seq", "map")
}


class RejectedYamlError(yaml.MarkedYAMLError):
    """Valid YAML that is not accepted; ``problem`` says why."""


class RestrictedYamlLoader(yaml.SafeLoader):
    """Loads YAML without dates and similar types.

    They have no place in JSON, and `name: 2026-01-31` means the text.
    """

    yaml_constructors: ClassVar = {
        tag: make
        for tag, make in yaml.SafeLoader.yaml_constructors.items()
        if tag is None or tag in TAGS
    }

    def __init__(self, stream: str) -> None:
        super().__init__(stream)
        self._values_by_node: dict[yaml.Node | None, int] = {}  # with all aliases expanded

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """Compose a node as PyYAML does, unless its aliases make it huge or endless."""
        event = self.peek_event()  # type: ignore[no-untyped-call]
        node = super().compose_node(parent, index)
        if not isinstance(event, yaml.AliasEvent):
            below = sum(self._values_by_node[child] for child in _children(node))
            self._values_by_node[node] = 1 + below
        # An alias inside its own anchor has no count yet.
        if self._values_by_node.get(node, MAX_VALUES) >= MAX_VALUES:
            problem = f"more than {MAX_VALUES} values, counting all that an alias (*) stands for"
            raise RejectedYamlError(problem=problem, problem_mark=event.start_mark)
        return node

    def get_single_data(self) -> Any:
        """Load the document. PyYAML itself raises more than YAMLError, as for `!!int x`."""
        try:
            return super().get_single_data()
        except (ValueError, LookupError, OverflowError, TypeError, RecursionError):
            problem = "a number, boolean or escape is invalid, or it is nested too deeply"
            raise RejectedYamlError(problem=problem) from None


RestrictedYamlLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag in TAGS or tag.endswith(":merge")]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _children(node: yaml.Node | None) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [child for pair in node.value for child in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def explain_yaml_error(error: Exception) -> str:
    """Say what is wrong and where, without quoting the line, which may hold a secret."""
    if isinstance(error, RejectedYamlError) and error.problem_mark is None:
        return str(error.problem)
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return "it is not UTF-8 text, or contains characters that YAML does not allow"
    # PyYAML's other errors quote the alias or tag, which may be a secret that starts with * or !.
    is_syntax_error = isinstance(error, yaml.scanner.ScannerError | yaml.parser.ParserError)
    # The parser quotes the handle of a tag too, which is the `!ab!` of `!ab!cd`.
    quotes_tag = "tag handle" in str(error.problem)
    has_usable_message = isinstance(error, RejectedYamlError) or (
        is_syntax_error and not quotes_tag
    )
    problem = (
        error.problem
        if has_usable_message
        else "unknown alias (*) or tag (!); put text that starts with * or ! into quotes"
    )
    if error.context == "expected a single document in the stream":
        problem = "a file can have only one job; remove this `---`"
    return f"line {error.problem_mark.line + 1}, column {error.problem_mark.column + 1}: {problem}"
