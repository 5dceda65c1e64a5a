"""Lists the commands in `keepstep --help` by subject."""

from __future__ import annotations

from typing import Any

from typer.core import TyperGroup

SECTIONS = {
    "Jobs": ("run", "submit", "plan", "ls", "wait", "cancel", "suspend", "resume", "set", "retry", "delete", "open"),
    "Decide with numbers": ("study", "report", "usage"),
    "Look inside a job": (
        "get", "logs", "events", "metrics", "incidents", "checkpoints", "attempts", "ranks", "ledger", "profile", "stacks", "exec", "drill",
    ),
    "Data and results": ("upload", "files", "download"),
    "Nodes": ("nodes", "node", "top", "head", "worker", "record"),
    "Team": ("login", "logout", "project", "user", "token", "target", "audit"),
    "Server": ("up", "down", "demo", "doctor", "api", "reconciler", "db"),
}  # fmt: skip


class SectionedGroup(TyperGroup):
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write one list per section, without the commands that are not installed."""
        width = max(map(len, self.commands))
        limit = formatter.width - width - 4  # the indent and the gap between the columns
        for title, names in SECTIONS.items():
            rows = [(name.ljust(width), self.commands[name].get_short_help_str(limit)) for name in names if name in self.commands]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)
