"""Reads from a job's shell script whether a training's command identifies it across restarts."""

from __future__ import annotations

import contextlib
import os
import re
import time
from functools import partial

from keepstep.common.arguments import mask_recent_times
from keepstep.frameworks.site.keepstep_shell import read_shell_text
from keepstep.run.errors import FACTS_VARIABLE
from keepstep.system.process_tree import read_process_stat

_UNKNOWN_SCRIPT = "$?"  # it may have computed anything


def read_script() -> str:
    """Return the job's shell script, and the one that has started this process. Empty if none."""
    if os.getsid(0) == os.getpid():  # a shell may have replaced itself by this process
        return _UNKNOWN_SCRIPT if FACTS_VARIABLE in os.environ else ""
    with contextlib.suppress(OSError):
        return "\n".join(dict.fromkeys(map(read_shell_text, (os.getsid(0), os.getppid()))))
    return _UNKNOWN_SCRIPT


def computes_words(script: str) -> bool:
    return bool(re.search(r"\$(?!@)|`", script))


def looks_for_files(script: str) -> bool:
    return bool(re.search(r"(\[|test) (! )?-[defs] ", script))


def may_repeat_command(script: str, program: str) -> bool:
    """Return whether the script may start ``program`` twice, with equal arguments and variables."""
    script = script.replace("\\\n", " ")
    pattern = rf"(?<![^\n;|&])[^\n;|&]*python\S* [^\n;|&]*{re.escape(program)}[^\n;|&>]*"
    fixed = [call for call in re.finditer(pattern, script) if not computes_words(call[0])]
    is_in_loop = any(_is_in_plain_loop(script[: call.end()]) for call in fixed)
    return is_in_loop or len({call[0].strip() for call in fixed}) < len(fixed)


def _is_in_plain_loop(before: str) -> bool:
    """Return whether the text ends in a loop that changes neither a variable nor the folder."""
    _, *bodies = re.split(r"[\s;]do\s", before)
    is_open = len(bodies) > len(re.findall(r"[\s;]done[\s;]", before))
    return is_open and not re.search(r"\b(export|cd) [^\n;]*\$", bodies[-1])


def mask_timestamps(words: list[str], script: str) -> list[str]:
    """Mask the dates and times since this rank's start, unless the script spells them out."""
    with contextlib.suppress(OSError):
        boot_time = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME)
        since = boot_time + read_process_stat(os.getsid(0)).started_at
        mask = partial(mask_recent_times, since=since, with_dates=True)
        return [word if word.rpartition("=")[2] in script else mask(word) for word in words]
    return words
