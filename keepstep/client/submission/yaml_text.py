"""Loads the YAML of job files and `--set`: JSON's values, within limits on memory and stack.

Invariant: whatever a text holds, loading it ends soon, with a value or with a ``yaml.YAMLError``.
``explain_yaml_error`` names the place of that error.
"""

from __future__ import annotations

from typing import Any, ClassVar

import yaml

MAX_LEVELS = 50
MAX_VALUES = 100_000
TOO_MUCH = (
    f"more than {MAX_LEVELS} levels or {MAX_VALUES} values, "
    "counting all that an alias (*) stands for; a job spec needs far fewer"
)
# Names and values in the text, which are slow to parse; the server accepts 5,000 pairs.
MAX_WRITTEN = 11_000
LONGEST_NUMBER = 300  # characters
LONGEST_TAG = 100  # characters; %TAG copies its prefix into every node that uses it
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
        self._level = 0
        self._written_node_count = 0
        # For each finished node: how deep it is nested, and how many values it holds, with all
        # aliases expanded.
        self._levels_and_values: dict[yaml.Node | None, tuple[int, int]] = {}

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        """Compose a node as PyYAML does, but reject a text that is too large or too deep.

        This limits both the nodes that are written, and the values and levels that they expand to.
        With aliases, a short text can stand for a huge value.
        """
        event = self.peek_event()  # type: ignore[no-untyped-call]
        self._written_node_count += 1
        if self._written_node_count > MAX_WRITTEN:
            problem = (
                f"more than {MAX_WRITTEN} names and values; put long lists into a file of the code"
            )
            raise RejectedYamlError(problem=problem, problem_mark=event.start_mark)
        # A %TAG directive copies its prefix into each node that uses it, so long tags could fill
        # the memory.
        if len(getattr(event, "tag", None) or "") > LONGEST_TAG:
            raise RejectedYamlError(
                problem="unknown tag (!); put text that starts with ! into quotes",
                problem_mark=event.start_mark,
            )
        self._level += 1
        node = super().compose_node(parent, index) if self._level <= MAX_LEVELS else None
        self._level -= 1
        # An alias returns the node of its anchor, which is already measured.
        if node is not None and not isinstance(event, yaml.AliasEvent):
            child_extents = [self._levels_and_values[child] for child in _children(node)]
            self._levels_and_values[node] = (
                1 + max((levels for levels, _ in child_extents), default=0),
                1 + sum(values for _, values in child_extents),
            )
        # A node has no entry if it lies too deep, or is an alias inside its own anchor. The default
        # rejects both.
        levels, values = self._levels_and_values.get(node, (MAX_LEVELS, MAX_VALUES))
        if self._level + levels > MAX_LEVELS or values >= MAX_VALUES:
            raise RejectedYamlError(problem=TOO_MUCH, problem_mark=event.start_mark)
        return node

    def scan_flow_scalar(self, style: str) -> Any:
        """Scan a quoted text, but raise a YAML error for an escape beyond the range of Unicode.

        PyYAML passes its number to ``chr``, which raises ValueError or OverflowError.
        """
        try:
            return super().scan_flow_scalar(style)
        except (ValueError, OverflowError):
            problem = (
                "has an escape that is not a Unicode character; "
                "use single quotes to keep a backslash"
            )
            raise RejectedYamlError(problem=problem, problem_mark=self.get_mark()) from None

    def scan_directive(self) -> Any:
        """Scan a line such as `%YAML 1.1`. Raise a YAML error if ``int`` rejects its version."""
        try:
            return super().scan_directive()
        except ValueError:
            raise RejectedYamlError(
                problem="is not a YAML version; remove this line", problem_mark=self.get_mark()
            ) from None

    def construct_object(self, node: yaml.Node, deep: bool = False) -> Any:
        """Build a value as PyYAML does, but raise a YAML error for a bad number or boolean.

        PyYAML itself raises other errors there, as for `!!int x`. Very long numbers are refused
        too.
        """
        try:
            is_number = node.tag.endswith((":int", ":float"))
            if is_number and len(node.value) > LONGEST_NUMBER:
                raise ValueError
            must_be_scalar = is_number or node.tag.endswith(":bool")
            if must_be_scalar and not isinstance(node, yaml.ScalarNode):
                raise ValueError
            return super().construct_object(node, deep)
        except (ValueError, LookupError, OverflowError):
            problem = (
                "looks like a number or a boolean, but is not a valid one; put text into quotes"
            )
            raise RejectedYamlError(problem=problem, problem_mark=node.start_mark) from None


RestrictedYamlLoader.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in resolvers if tag in TAGS or tag.endswith(":merge")]
    for first, resolvers in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [child for pair in node.value for child in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def explain_yaml_error(error: Exception) -> str:
    """Say what is wrong and where, without quoting the line, which may hold a secret."""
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
