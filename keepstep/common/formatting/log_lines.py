"""Labels log lines with their time and rank."""

from __future__ import annotations

NO_TIME = "-"


def label_line(text: str, rank: int | None, time: str | None) -> str:
    """Prefix a line with the labels that are not None, and then complete its newline.

    A progress bar keeps its final carriage return.
    """
    label = ("" if time is None else f"{time} ") + ("" if rank is None else f"[rank {rank}] ")
    return label + text + ("\n" if label and not text.endswith(("\r", "\n")) else "")
