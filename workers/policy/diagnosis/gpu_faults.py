"""PURE: finds the GPU error that ended a rank, in its exception and in its last words.

While a collective is pending, NCCL's watchdog turns any such error into SIGABRT. The verdict must
be the same with and without that.

A rank's ``last_words`` are the lines that a library has printed before it ended the process.
"""

import re
import signal

from keepstep.protocol.sanitizing import quote_job_text
from keepstep.system.accelerators.error_texts import BROKEN_FABRIC, GpuFault
from keepstep.system.accelerators.vendors import GpuFaultMatch, find_fault
from workers.contract.messages import FailureClass, RankReport
from workers.policy.model.causes import FailureCause

EXCERPT_CHARS = 8192
MESSAGE_CHARS = 400
WAITED = (GpuFault.LOST_PEER, GpuFault.TIMEOUT)
_BROKEN = (FailureClass.INFRASTRUCTURE, FailureCause.HARDWARE, "; the GPU may be broken")
_UNKNOWN = (FailureClass.UNKNOWN, FailureCause.EXCEPTION, "")
_FABRIC_REMEDY = "; the NVLink fabric may be broken. If all nodes fail so, set NCCL_NVLS_ENABLE=0"
# Columns: class, cause, addition to the evidence.
MEANINGS = {
    GpuFault.HARDWARE: _BROKEN,
    GpuFault.STALLED_GPU: _BROKEN,
    GpuFault.USER: (FailureClass.USER, FailureCause.EXCEPTION, ""),
    GpuFault.ILLEGAL_ACCESS: (FailureClass.USER, FailureCause.ILLEGAL_ACCESS, ""),
    GpuFault.MEMORY: (FailureClass.OUT_OF_MEMORY, FailureCause.EXCEPTION, ""),
    GpuFault.LOST_PEER: _UNKNOWN,
    GpuFault.TIMEOUT: _UNKNOWN,
    GpuFault.SYSTEM: (
        FailureClass.INFRASTRUCTURE,
        FailureCause.NETWORK,
        "; set NCCL_DEBUG=WARN in the job's env to see what failed",
    ),
    GpuFault.UNKNOWN: _UNKNOWN,
    GpuFault.UNLISTED: _UNKNOWN,
}
_CLUTTER = re.compile(r"^(?:\[rank\d+\]: )?(?:frame #\d+: |Extension modules: ).*\n?", re.MULTILINE)
_WATCHDOG = re.compile(r".*watchdog thread terminated with exception: |what\(\): +")


def find_gpu_fault(rank: RankReport) -> GpuFaultMatch | None:
    """Return the GPU error of a rank that failed, or None.

    It looks in the rank's exception, in those chained to it, and in what libraries have printed. Of
    several faults, the one that comes first in ``GpuFault`` wins.
    """
    # The cause is known already: an injected fault, or the death of the process that forked the
    # rank.
    if rank.drill is not None or rank.launcher_lost:
        return None
    # Without an exception, a GPU error ends a process with an exit code or with SIGABRT.
    if rank.error is None and rank.signal not in (None, signal.SIGABRT):
        return None
    printed = find_fault(rank.last_words)
    if rank.error is None:
        return printed
    raised = find_fault(f"{rank.error.type}: {rank.error.message}")
    # The traceback has the chained exceptions. Leave out its indented lines, which are source code.
    messages = [line for line in rank.error.traceback.splitlines() if not line.startswith(" ")]
    chained = find_fault("\n".join(messages))
    # The script may have caught and handled an earlier error of these kinds.
    may_be_handled = (GpuFault.USER, GpuFault.ILLEGAL_ACCESS, GpuFault.MEMORY)
    if chained is not None and chained.fault in may_be_handled:
        chained = None
    # After an ordinary exception, a printed GPU error is a consequence, unless the GPU is broken.
    if raised is None and printed is not None and MEANINGS[printed.fault] is not _BROKEN:
        printed = None
    matches = [match for match in (raised, chained, printed) if match]
    return min(matches, key=lambda match: match.fault, default=None)


def describe_gpu_fault(rank: RankReport, match: GpuFaultMatch) -> str:
    """Return a sentence about the rank's GPU error, in the words of the library."""
    error = rank.error
    addition = _FABRIC_REMEDY if match.text == BROKEN_FABRIC else MEANINGS[match.fault][2]
    if error is None or match.line not in f"{error.type}: {error.message}":
        # The error was printed or chained, and is not the exception that ended the script.
        message = _WATCHDOG.sub("", match.line)[:MESSAGE_CHARS]
        place = f" ({error.place})" if error else ""
        return f"rank {rank.rank} failed with {quote_job_text(message)}{place}{addition}"
    message = match.line.removeprefix(f"{error.type}: ")[:MESSAGE_CHARS]
    quoted = quote_job_text(f"{error.type}: {message}")
    return f"rank {rank.rank} raised {quoted} ({error.place}){addition}"


def extract_excerpt(rank: RankReport, match: GpuFaultMatch) -> str:
    """Return the text for an incident: the traceback or the last log lines, without C++ frames.

    The GPU error and the rank's last words follow at the end, unless they are in it already.
    """
    output = rank.error.traceback if rank.error else rank.tail
    body = _CLUTTER.sub("", output).rstrip()[-(EXCERPT_CHARS // 2) :]
    messages = dict.fromkeys((*rank.last_words.splitlines(), match.line))
    missing = [line for line in messages if line not in body]
    return "\n".join((body, *missing)).strip()[-EXCERPT_CHARS:]
