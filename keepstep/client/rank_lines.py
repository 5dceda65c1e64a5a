"""Labels log lines with their rank."""

from __future__ import annotations


def labelled(rank: int, text: str) -> str:
    """Prefix a line with its rank and complete its newline. A progress bar keeps its final carriage return."""
    end = "\r" if text.endswith("\r") else "\n"
    return f"[rank {rank}] {text.removesuffix(end)}{end}"
