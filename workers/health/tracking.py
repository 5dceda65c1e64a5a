"""Decides when conditions begin and end: (state, one poll, rules) → next state. Pure.

- A polled signal must meet its rule for several polls in a row, and miss it for several before the
  condition ends.
- A signal that cannot be read neither begins nor ends a condition.
- A line of the kernel log counts once, also if the next monitor reads it again, or if NVML has
  reported its XID before.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from workers.contract.health import Condition, ConditionStatus, HealthAction, Severity
from workers.health import signals
from workers.health.rules import HealthSignal, Rule, passes_all_tests
from workers.health.signals import EVENTS, ProbeReading

GOOD_POLLS = 3  # in a row, to end a condition
BURST_S = 180.0  # lines that follow each other sooner count as one event
# When we first see a log, older lines are history: the fault may be repaired by now.
OLD_LINE_S = 300.0
EVIDENCE_CHARS = 300
BLOCKING = (HealthAction.CORDON, HealthAction.DRAIN)
SEVERITIES = {
    HealthAction.RECORD: Severity.INFO,
    HealthAction.WARN: Severity.WARNING,
} | dict.fromkeys(BLOCKING, Severity.CRITICAL)
HealthRules = Mapping[str, Rule]
ConditionKey = tuple[str, str]  # condition type, subject


@dataclass(frozen=True)
class KernelLogLine:
    number: int  # grows until the next boot
    age_s: float
    text: str


@dataclass(frozen=True)
class HealthPoll:
    """The result of polling a device once.

    ``reading`` has only the signals that were read this time.
    ``unreadable``: signals whose probe fails. ``lines``: None if unread.
    """

    now: float
    boot_id: str
    uptime_s: float
    reading: ProbeReading = field(default_factory=dict)
    unreadable: frozenset[str] = frozenset()
    lines: Sequence[KernelLogLine] | None = None
    xid_events: Sequence[str] = ()  # new ones from NVML, as lines; only while the log is unreadable


@dataclass(frozen=True)
class ConditionOnset:
    """What we saw when a condition began. The action comes from the current rules."""

    since: float
    reason: str
    message: str
    evidence: str
    unknown: bool = False


@dataclass(frozen=True)
class HealthState:
    """What is known about a node.

    The last two fields change with every poll, so they are not stored.
    """

    boot_id: str = ""
    last_line: int | None = None  # lines up to this number are dealt with
    slots: tuple[str, ...] = ()
    inventory: dict[str, float] = field(default_factory=dict)
    onsets: dict[ConditionKey, ConditionOnset] = field(default_factory=dict)
    # Times within the rule's window.
    events: dict[ConditionKey, tuple[float, ...]] = field(default_factory=dict)
    # By GPU and XID: the uptime of its last event.
    from_nvml: dict[str, float] = field(default_factory=dict)
    # Polls in a row that speak for beginning or ending a condition.
    streaks: dict[ConditionKey, int] = field(default_factory=dict)
    # By signal and subject, with the uptime then.
    previous: dict[ConditionKey, tuple[HealthSignal, float]] = field(default_factory=dict)


def apply_poll(state: HealthState, poll: HealthPoll, rules: HealthRules) -> HealthState:
    """Return the state after a poll."""
    if poll.boot_id != state.boot_id:
        state = _apply_reboot(state, poll.boot_id, rules)
    state, polled = _derive(state, poll)
    state = _follow_log(state, poll, rules)
    onsets = {key: found for key, found in state.onsets.items() if key[0] in rules}
    streaks = dict(state.streaks)
    for name, rule in rules.items():
        held = [subject for kind, subject in onsets if kind == name]
        if rule.signal in poll.reading:
            seen = {signal.subject: signal for signal in polled if signal.name == rule.signal}
            for subject in {*seen, *held, *(subject for kind, subject in streaks if kind == name)}:
                key = (name, subject)
                found, streaks[key] = _step(
                    rule, onsets.pop(key, None), streaks.get(key, 0), seen.get(subject), poll
                )
                onsets |= {key: found} if found else {}
        elif rule.signal in poll.unreadable or (rule.signal == "gpu" and "driver" in poll.reading):
            # Or NVML answered with an error.
            streaks = {key: polls for key, polls in streaks.items() if key[0] != name}
            onsets |= {
                (name, subject): replace(onsets[name, subject], unknown=rule.latch == "no")
                for subject in held
            }
    return replace(
        state, onsets=onsets, streaks={key: polls for key, polls in streaks.items() if polls}
    )


def _apply_reboot(state: HealthState, boot_id: str, rules: HealthRules) -> HealthState:
    """End what a reboot cures. Polled conditions stay until their signals are good."""
    kept = {name for name, rule in rules.items() if rule.latch != "until_reboot"}
    onsets = {key: found for key, found in state.onsets.items() if key[0] in kept}
    # On a node that we know, every line of the new boot is news.
    last_line = -1 if state.boot_id else None
    return HealthState(
        boot_id,
        last_line,
        state.slots,
        state.inventory,
        onsets,
        {key: at for key, at in state.events.items() if key[0] in kept},
    )


def _derive(state: HealthState, poll: HealthPoll) -> tuple[HealthState, list[HealthSignal]]:
    """Return the polled signals, with the values that depend on earlier polls."""
    state = renumber_gpus(state, signals.gpu_slots(state.slots, poll.reading))
    previous = dict(state.previous)
    rated = []
    for signal in signals.extract_signals(poll.reading, state.slots):
        before, uptime_s = previous.get((signal.name, signal.subject), (None, 0.0))
        rated.append(
            signal
            if before is None
            else signals.with_rates(signal, before, poll.uptime_s - uptime_s)
        )
        previous[signal.name, signal.subject] = (signal, poll.uptime_s)
    compared, inventory = signals.with_shortfalls(rated, state.inventory)
    return replace(state, inventory=inventory, previous=previous), compared


def renumber_gpus(state: HealthState, slots: tuple[str, ...]) -> HealthState:
    """Return the state for other ``slots``, such as a new pod's.

    What we know about a GPU follows its PCI address.
    """
    if slots == state.slots:
        return state
    names = {
        signals.name_gpu(pci, state.slots): signals.name_gpu(pci, slots)
        for pci in (*state.slots, *slots)
        if pci
    }

    def move(key: ConditionKey) -> ConditionKey:
        return key[0], names.get(key[1], key[1])

    keys = {
        signals.inventory_key(shortfall, old): signals.inventory_key(shortfall, new)
        for shortfall in signals.SHORTFALLS.values()
        for old, new in names.items()
    }
    return replace(
        state,
        slots=slots,
        inventory={keys.get(key, key): most for key, most in state.inventory.items()},
        onsets={
            move(key): replace(one, message=one.message.replace(key[1], move(key)[1]))
            for key, one in state.onsets.items()
        },
        events={move(key): times for key, times in state.events.items()},
        streaks={move(key): polls for key, polls in state.streaks.items()},
        previous={move(key): before for key, before in state.previous.items()},
    )


def _step(
    rule: Rule,
    found: ConditionOnset | None,
    streak: int,
    signal: HealthSignal | None,
    poll: HealthPoll,
) -> tuple[ConditionOnset | None, int]:
    """Return the onset and the streak of one rule for one subject.

    ``signal``: None if the subject is gone.
    """
    if found is None:
        if signal is None or not passes_all_tests(signal, rule.when):
            return None, 0
        begins = streak + 1 >= rule.polls and poll.uptime_s >= rule.quiet_seconds
        return (_onset(rule, signal, poll.now), 0) if begins else (None, streak + 1)
    if rule.latch != "no":
        return found, 0
    holds = signal is not None and (
        passes_all_tests(signal, rule.when)
        or passes_all_tests(signal, rule.stays_while or rule.when)
    )
    if holds is not False:
        return replace(found, unknown=holds is None), 0
    return (None, 0) if streak + 1 >= GOOD_POLLS else (found, streak + 1)


def _follow_log(state: HealthState, poll: HealthPoll, rules: HealthRules) -> HealthState:
    """Count new lines of the kernel log, and end conditions whose lines have left their window."""
    windows = {name: rule.window_seconds for name, rule in rules.items()}
    events = {
        key: tuple(at for at in times if poll.now - at < windows.get(key[0], 0))
        for key, times in state.events.items()
    }
    onsets = dict(state.onsets)
    last_line = state.last_line
    lines = poll.lines or ()
    if last_line is None and poll.lines is not None:
        last_line = max((line.number for line in lines if line.age_s > OLD_LINE_S), default=-1)
    unread = (line for line in lines if last_line is not None and line.number > last_line)
    new = {line.text: line.number for line in unread if not _came_from_nvml(line, state, poll)}
    state = replace(
        state,
        from_nvml=state.from_nvml | {_xid_key(text): poll.uptime_s for text in poll.xid_events},
    )
    for text, number in (*new.items(), *((text, None) for text in poll.xid_events)):
        signal = signals.parse_log_signal(text, state.slots)
        for name, rule in _rules_for(signal, rules).items():
            key = (name, signal.subject)
            last_line = last_line if number is None else max(number, last_line or 0)
            times = events.get(key, ())
            if not times or poll.now - times[-1] >= BURST_S:
                times = events[key] = (*times, poll.now)[-rule.count :]
            if len(times) >= rule.count:
                onsets.setdefault(key, _onset(rule, signal, poll.now))
    expiring = {
        name: rule.count
        for name, rule in rules.items()
        if rule.signal in EVENTS and rule.latch == "no"
    }
    onsets = {
        key: found
        for key, found in onsets.items()
        if len(events.get(key, ())) >= expiring.get(key[0], 0)
    }
    return replace(
        state,
        last_line=last_line,
        onsets=onsets,
        events={key: times for key, times in events.items() if times},
    )


def _came_from_nvml(line: KernelLogLine, state: HealthState, poll: HealthPoll) -> bool:
    reported_at = state.from_nvml.get(_xid_key(line.text)) if state.from_nvml else None
    return reported_at is not None and poll.uptime_s - line.age_s <= reported_at


def _xid_key(text: str) -> str:
    signal = signals.parse_log_signal(text, ())
    return f"{signal.subject}: {signal.values.get('code')}"


def _rules_for(signal: HealthSignal, rules: HealthRules) -> HealthRules:
    met = {
        name: rule
        for name, rule in rules.items()
        if rule.signal == signal.name and passes_all_tests(signal, rule.when)
    }
    explained = any(rule.enforce and not rule.fallback for rule in met.values())
    return {name: rule for name, rule in met.items() if not (rule.fallback and explained)}


def _onset(rule: Rule, signal: HealthSignal, now: float) -> ConditionOnset:
    values = " ".join(
        f"{name}={signal.values[name]}"
        for name in (*rule.when, "pci", "uuid")
        if name in signal.values
    )
    return ConditionOnset(
        now,
        signal.fill(rule.reason),
        signal.fill(rule.message),
        signal.values.get("line", values)[:EVIDENCE_CHARS],
    )


def clear_conditions(
    state: HealthState, condition_type: str | None, rules: HealthRules
) -> HealthState:
    """End conditions of one type, or all.

    If one was about missing hardware, the node as it is now becomes the standard.
    """
    ended = {key for key in state.onsets if condition_type in (None, key[0])}
    accepted = {
        signals.inventory_key(value, subject)
        for name, subject in ended
        if name in rules
        for value in rules[name].when
    }
    return replace(
        state,
        slots=() if signals.inventory_key("gpus_missing", "") in accepted else state.slots,
        inventory={key: most for key, most in state.inventory.items() if key not in accepted},
        onsets={key: found for key, found in state.onsets.items() if key not in ended},
        events={key: times for key, times in state.events.items() if key not in ended},
        streaks={key: polls for key, polls in state.streaks.items() if key not in ended},
    )


def list_conditions(state: HealthState, rules: HealthRules) -> list[Condition]:
    """Return the conditions that hold.

    If the driver names a recovery action for a GPU, it decides about that GPU's XIDs.
    """
    held = [
        (name, subject, found, rules[name])
        for (name, subject), found in sorted(state.onsets.items())
        if name in rules
    ]
    overruling = {
        subject: rule
        for _, subject, _, rule in sorted(held, key=lambda one: one[2].since)
        if rule.overrules and rule.enforce
    }
    listed = []
    for name, subject, found, rule in held:
        deciding = overruling.get(subject, rule) if rule.signal == "xid" else rule
        status = ConditionStatus.UNKNOWN if found.unknown else ConditionStatus.TRUE
        action = deciding.action if rule.enforce else HealthAction.RECORD
        listed.append(
            Condition(
                name,
                subject,
                status,
                found.reason or name,
                found.message,
                found.since,
                SEVERITIES[action],
                action,
                deciding.remedy,
                found.evidence,
                latched=rule.latch != "no",
            )
        )
    return listed


def has_pending_fault(state: HealthState, rules: HealthRules) -> bool:
    """Return whether a signal is bad that will take the node out if it lasts."""
    return any(
        rules[key[0]].enforce and rules[key[0]].action in BLOCKING
        for key in state.streaks.keys() - state.onsets.keys()
    )


def make_warning(condition_type: str, message: str, since: float, remedy: str) -> Condition:
    """Return a condition about the monitoring itself.

    It proves no fault of the node, so it only warns.
    """
    return Condition(
        condition_type,
        "",
        ConditionStatus.TRUE,
        condition_type,
        message,
        since,
        Severity.WARNING,
        HealthAction.WARN,
        remedy,
    )
