"""Labels log lines with their time and rank."""

from __future__ import annotations

NO_TIME = "-"


def label_line(text: str, rank: int | None, time: str | None) -> str:
    """Prefix a line with its time and rank, unless they are None.

    A labeled line gets a newline if it lacks one, so that the next label begins a line. A progress
    bar keeps its final carriage return instead.
    """
    label = ""
    if time is not None:
        label += f"{time} "
    if rank is not None:
        label += f"[rank {rank}] "
    if label and not text.endswith(("\r", "\n")):
        text += "\n"
    return label + text


def label_note(text: str, time: str | None) -> str:
    """Return one of KeepStep's own lines, with its time unless that is None."""
    return label_line(f"[keepstep] {text}\n", None, time)
