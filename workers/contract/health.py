"""What a node's monitor reports to the server.

A monitor keeps nothing on its node, whose disk may be the broken part. The server stores
``HealthReport.memory`` under the node's name and hands it to the next monitor. That is how
conditions survive a restart of the monitor, the node or the server.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from signal import SIGHUP, SIGKILL, SIGTERM

RECORDED_MARK = "(recorded device)"  # ends the message of a fault that is only played back
RECORDED_DRILL = "recorded_device"
GPU_DRILL = "gpu"
# Variables of a node, with the operator's shell commands.
CHECK_COMMAND = "KEEPSTEP_CHECK_COMMAND"
REPAIR_COMMAND = "KEEPSTEP_REPAIR_COMMAND"
SITE_COMMANDS = (CHECK_COMMAND, REPAIR_COMMAND)
SITE_CHECK = "site check"  # the subject of the conditions from the first


class HealthAction(StrEnum):
    """What a condition asks the server to do, from mild to hard."""

    RECORD = "record"  # keep it in the node's history; the node is healthy
    WARN = "warn"  # show it to the operator; the node still takes jobs
    CORDON = "cordon"  # place no new jobs; running ones stay
    DRAIN = "drain"  # also move running jobs away


class Remedy(StrEnum):
    """What a node's repair command should do. A reboot also cures what a reset does."""

    RESET_GPU = "reset_gpu"
    REBOOT = "reboot"


class Severity(StrEnum):
    INFO = "info"
    WARNING = "warning"
    CRITICAL = "critical"


class ConditionStatus(StrEnum):
    """A condition that does not hold is not reported."""

    TRUE = "true"
    UNKNOWN = "unknown"  # it held when its signal could last be read; its action still applies


@dataclass(frozen=True)
class Condition:
    """One fact about a node's health, identified by ``type`` and ``subject``.

    New samples do not change its texts.
    """

    type: str  # the rule's name, such as XidFatal
    subject: str  # the part of the node, such as "GPU 3" or "/tmp"; empty: the whole node
    status: ConditionStatus
    reason: str  # one word for programs, such as Xid48
    message: str  # what happened, in one sentence that names the subject
    since: float  # Unix seconds on the server's clock
    severity: Severity
    action: HealthAction
    remedy: str  # what the operator should do, in one line
    evidence: str = ""  # the kernel's line, or the values that were read
    # It stays after its signal is gone, until a reboot or until a person clears it.
    latched: bool = False
    is_fatal: bool = False  # see ``NodeFault``; only with the action DRAIN
    drill: str | None = None  # the drill that only plays it
    repair: Remedy | None = None  # None: it needs a person

    @property
    def label(self) -> str:
        """Its shortest name for people: its XID, or else its message as a clause."""
        code = self.reason.removeprefix("Xid")
        return f"XID {code}" if code.isdecimal() else self.message.rstrip(".")


@dataclass(frozen=True)
class NodeFault:
    """Why jobs must leave a node.

    ``is_fatal``: its ranks stop at once, and none starts there. Otherwise they train on until
    another node is ready. ``drill``: the drill that only plays this fault. ``drilled_job``: the id
    of the job for which the drill ``gpu`` plays it.
    """

    text: str
    is_fatal: bool = False
    drill: str | None = None
    drilled_job: str | None = None


def find_main_fault(faults: Iterable[Condition]) -> Condition:
    """Return the one of a node's faults that tells an operator the most. There must be one."""

    def rank(condition: Condition) -> tuple[bool, bool, bool, float]:
        names_xid = condition.reason.startswith("Xid")  # one fault often raises several conditions
        return condition.is_fatal, condition.drill is None, names_xid, -condition.since

    return max(faults, key=rank)


def find_node_fault(conditions: Iterable[Condition]) -> NodeFault | None:
    """Return why jobs must leave a node with these conditions; None if they may stay."""
    draining = [one for one in conditions if one.action is HealthAction.DRAIN]
    if not draining:
        return None
    worst = find_main_fault(draining)
    return NodeFault(worst.message, worst.is_fatal, worst.drill)


@dataclass(frozen=True)
class RepairOrder:
    """Asks the worker ``node_id`` to run its repair command once. ``at`` identifies the order."""

    at: float
    node_id: str
    remedy: Remedy


@dataclass(frozen=True)
class RepairResult:
    """How the command of an order has ended."""

    order_at: float
    exit_code: int
    last_line: str

    @property
    def was_killed(self) -> bool:
        """Whether SIGHUP, SIGKILL or SIGTERM has ended it. Its shell adds 128 to the signal."""
        return self.exit_code - 128 in (SIGHUP, SIGKILL, SIGTERM)


@dataclass(frozen=True)
class MonitorOrders:
    """What the server asks of a node's monitor, with each poll. Times are Unix seconds."""

    ignored: tuple[tuple[str, str], ...] = ()  # type and subject of conditions that are overruled
    drill_at: float | None = None  # play the drill ``gpu``, which began then
    repair: RepairOrder | None = None
    repaired_at: float | None = None  # end the older conditions that only a reboot would end


@dataclass(frozen=True)
class GpuUsage:
    """A sample of one GPU's usage. None: the GPU does not report this value."""

    index: int
    name: str | None = None
    busy_percent: float | None = None
    memory_percent: float | None = None
    temperature_c: float | None = None
    power_w: float | None = None
    uuid: str | None = None
    job_id: str | None = None  # the server adds it


@dataclass(frozen=True)
class Usage:
    """The newest sample of a node's usage. None: unknown."""

    cpu_percent: float | None = None
    memory_percent: float | None = None
    disk_free_gb: float | None = None
    gpus: tuple[GpuUsage, ...] = ()


@dataclass(frozen=True)
class CloudNotice:
    """The cloud takes the machine away. ``left_s``: seconds from the report until then."""

    text: str
    left_s: float


@dataclass(frozen=True)
class HealthReport:
    """All conditions that hold on a node.

    A new monitor starts with those in ``memory``, so a missing condition has really ended.
    """

    conditions: tuple[Condition, ...]
    memory: str  # opaque text of a few kB at most; store it whenever it changes, which is rare
    at: float  # Unix seconds of the poll, on the server's clock
    usage: Usage = Usage()
    # False: the monitor is too new to have found faults that must last for a few polls.
    settled: bool = True
    notice: CloudNotice | None = None
    # If the machine has several workers: Ray's id and the report of each.
    parts: tuple[tuple[str, HealthReport], ...] = ()
    # "what: why" for each check that cannot work on this node.
    unavailable_checks: tuple[str, ...] = ()
    storage_mount: str = ""  # changes when the storage is mounted, unmounted, read-only or silent
    commands: tuple[str, ...] = ()  # those of ``SITE_COMMANDS`` that are set on the node
    site_check_passed_at: float = 0.0  # when the last run that passed began
    site_check_failed_at: float = 0.0
    repair_result: RepairResult | None = None


class CheckLevel(StrEnum):
    QUICK = "quick"  # takes seconds, and is harmless beside a running job
    LOAD = "load"  # keeps CPU and idle GPUs busy for a while; for nodes without jobs


class CheckStatus(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    SKIPPED = "skipped"  # does not apply, such as a GPU check without GPUs
    BUSY = "busy"  # left out a GPU that was in use or unreadable, so it has not passed
    UNKNOWN = "unknown"  # could not run or did not finish, which proves nothing


@dataclass(frozen=True)
class CheckResult:
    """The result of one active check. ``message``: what was measured, or what went wrong."""

    name: str
    status: CheckStatus
    message: str
    seconds: float = 0.0
