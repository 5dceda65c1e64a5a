"""Lists the commands in `keepstep --help` by subject, and suggests one for an unknown word."""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any

from typer.core import TyperGroup

SECTIONS = {
    "Jobs": ("run", "submit", "plan", "ls", "wait", "cancel", "suspend", "resume", "set", "retry", "delete", "open"),
    "Decide with numbers": ("study", "report", "usage"),
    "Look inside a job": ("get", "logs", "events", "incidents", "checkpoints", "metrics", "profile", "stacks", "exec", "drill"),
    "Data and results": ("upload", "files", "download"),
    "Nodes": ("node", "join", "top", "record"),
    "Team": ("login", "logout", "project", "user", "token", "target", "audit"),
    "Server": ("up", "down", "demo", "doctor", "api", "reconciler", "db"),
}


def suggest_command(word: str, summaries: Mapping[str, str]) -> str | None:
    """Return the command that ``word`` misspells, or else the first one whose summary has that word."""
    same_initial = [name for name in summaries if name[:1] == word[:1]]  # `export` is not a typo of `report`
    misspelled = get_close_matches(word, same_initial, n=1, cutoff=0.75)
    described = [name for name, summary in summaries.items() if word in re.findall(r"\w+", summary.lower())]
    return next(iter(misspelled + described), None)


class SectionedGroup(TyperGroup):
    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command, or fail with at most one suggestion."""
        word = args[0]
        if word in self.commands or word.startswith("-"):
            return super().resolve_command(ctx, args)
        visible = [name for names in SECTIONS.values() for name in names if name in self.commands]
        summaries = {name: self.commands[name].get_short_help_str(limit=200) for name in visible}
        name = suggest_command(word.lower(), summaries)
        advice = f"Did you mean `keepstep {name}`? {summaries[name]}" if name else "To list all commands, run `keepstep --help`"
        return ctx.fail(f"No such command {word!r}. {advice}")

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write one list per section, without the commands that are not installed."""
        width = max(map(len, self.commands))
        limit = formatter.width - width - 4  # the indent and the gap between the columns
        for title, names in SECTIONS.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(limit)) for name in names if name in self.commands]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)
