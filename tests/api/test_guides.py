"""The guides list every error code, command and metric, and no others."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from typer.main import get_command

import keepstep
from api.server.errors import CODES
from keepstep.cli.main import app
from orchestrator.core.verbs import REFUSALS
from tests.api.conftest import Running

ROOT = Path(__file__).parents[2]
REFUSE = {"ApiProblem", "answer", "NotFound", "Refused"}  # each is called with a code


def section(guide: str, begin: str) -> str:
    """From ``begin`` to the end of the table that follows."""
    return re.split(r"(?<=\|)\n\n", (ROOT / "docs" / guide).read_text().split(begin, 1)[1], maxsplit=1)[0]


def refusals(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Call) and ast.unparse(node.func).removeprefix("errors.") in REFUSE:
            texts = [argument.value for argument in node.args[:2] if isinstance(argument, ast.Constant) and isinstance(argument.value, str)]
            yield from texts[:1]


def test_codes() -> None:
    files = [path for folder in ("api", "orchestrator") for path in (ROOT / folder).rglob("*.py")]
    known = {code for path in files for code in refusals(path)} | set(REFUSALS) | set(CODES.values())
    assert known == set(re.findall(r"`([a-z]+(?:_[a-z]+)*)`", section("user-guide.md", "| status | codes |")))


def test_commands() -> None:
    documented = re.findall(r"`([a-z]+(?: [a-z-]+)?)", section("user-guide.md", "## Command line"))
    for name, command in get_command(app).commands.items():  # type: ignore[attr-defined]
        for below in getattr(command, "commands", [None]):
            assert any(f"{text} ".startswith(f"{name} {below or ''}".strip() + " ") for text in documented), (name, below)


def test_methods_of_the_client() -> None:
    known = {name for name in dir(keepstep.Client) if callable(getattr(keepstep.Client, name)) and not name.startswith("_")} - {"close"}
    assert known == set(re.findall(r"`(\w+)`", section("user-guide.md", "| methods | |")))


def test_metrics(server: Running) -> None:
    known = set(re.findall(r"^# TYPE (keepstep_\w+)", server.http.get("/metrics").text, re.MULTILINE))
    assert known == set(re.findall(r"`(keepstep_\w+)", section("operator-guide.md", "## Health")))
