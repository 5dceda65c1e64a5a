"""Texts that are hard to pass on or to show safely."""

import unicodedata

HOSTILE = '"><img src=x onerror=alert(1)>'
LONG_MESSAGE = (
    "rank 1 was ended by SIGKILL; see `keepstep logs JOB --rank 1` and the folder /mnt/storage/jobs/of/a/team/with/long/names for all of it"
)
SET_TITLE, SET_CLIPBOARD, RIGHT_TO_LEFT = "\x1b]0;owned\x07", "\x1b]52;c;cm0gLXJm\x1b\\", "\u202e"
TERMINAL_ATTACK = f"{SET_TITLE}{SET_CLIPBOARD}{RIGHT_TO_LEFT}\x1b[2J\x9b31m\x7f\r\u200b\u2028 says a job"


def control_characters(text: str) -> set[str]:
    return {c for c in text if c not in "\n\t" and unicodedata.category(c) in ("Cc", "Cf", "Zl", "Zp")}
