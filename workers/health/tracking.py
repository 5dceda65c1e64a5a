"""Decides when conditions begin and end: (state, one poll, rules) → next state. PURE.

- A polled signal must meet its rule for several polls in a row, and miss it for several before the
  condition ends.
- A signal that cannot be read neither begins nor ends a condition.
- A line of the kernel log counts once, also if the next monitor reads it again, or if NVML has
  reported its XID before.
- A rule with a ``count`` treats each poll that meets it as an event, like a line of that log.

A *condition* is a fault. Its type is the name of a rule, and its *subject* is a part of the node,
such as "GPU 0". ``onsets`` has the conditions that hold now. A *streak* counts the polls in a row
that speak for beginning or ending one. A *latched* condition stays even if its signal recovers. An
*XID* is one of NVIDIA's GPU errors. The *inventory* has the most GPUs, links and lanes ever seen.
"""

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace

from workers.contract.health import Condition, ConditionStatus, HealthAction, Severity
from workers.health import signals
from workers.health.rules import HealthSignal, Rule, passes_all_tests
from workers.health.signals import EVENTS, ProbeReading

GOOD_POLLS = 3  # in a row, to end a condition
BURST_S = 180.0  # events that follow each other sooner count as one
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
    unknown: bool = False  # we cannot read its signal at the moment


@dataclass(frozen=True)
class HealthState:
    """What is known about a node. Most fields are keyed by a condition's type and subject.

    The last two fields change with every poll, so they are not stored.
    """

    boot_id: str = ""
    last_line: int | None = None  # lines up to this number are dealt with
    slots: tuple[str, ...] = ()  # the PCI address of each GPU
    # The most GPUs, links and lanes that the node has ever had.
    inventory: dict[str, float] = field(default_factory=dict)
    # The conditions that hold now.
    onsets: dict[ConditionKey, ConditionOnset] = field(default_factory=dict)
    # When events met a rule, as far as that is within the rule's window.
    events: dict[ConditionKey, tuple[float, ...]] = field(default_factory=dict)
    # For each GPU and XID: the uptime at which NVML last reported it.
    from_nvml: dict[str, float] = field(default_factory=dict)
    # Polls in a row that speak for beginning or ending a condition.
    streaks: dict[ConditionKey, int] = field(default_factory=dict)
    # The last values of each signal and subject, with the uptime at that poll.
    previous: dict[ConditionKey, tuple[HealthSignal, float]] = field(default_factory=dict)


def apply_poll(state: HealthState, poll: HealthPoll, rules: HealthRules) -> HealthState:
    """Return the state after a poll, in which conditions may have begun or ended.

    ``_count_events`` applies the rules that count events. For each other rule, there are three
    cases. If its signal was read, its conditions advance. If the signal is unreadable, they become
    uncertain. If the probe is only slow, nothing changes.
    """
    if poll.boot_id != state.boot_id:
        state = _apply_reboot(state, poll.boot_id, rules)
    state, polled_signals = _derive_signals(state, poll)
    event_rules = {
        name: rule for name, rule in rules.items() if rule.signal in EVENTS or rule.count > 1
    }
    state = _count_events(state, poll, polled_signals, event_rules)
    onsets = _keep_types(state.onsets, rules)  # the operator may have removed a rule
    streaks = dict(state.streaks)
    for name, rule in rules.items():
        if name in event_rules:
            continue
        subjects_with_condition = [subject for kind, subject in onsets if kind == name]
        # If NVML answers with an error, there is a reading of the driver, but none of the GPUs.
        driver_hides_gpus = rule.signal == "gpu" and "driver" in poll.reading
        if rule.signal in poll.reading:
            by_subject = {
                signal.subject: signal for signal in polled_signals if signal.name == rule.signal
            }
            subjects_with_streak = [subject for kind, subject in streaks if kind == name]
            # Include the subjects that have disappeared, so that their conditions can end.
            for subject in {*by_subject, *subjects_with_condition, *subjects_with_streak}:
                key = (name, subject)
                onset, streak = _advance_condition(
                    rule, onsets.pop(key, None), streaks.get(key, 0), by_subject.get(subject), poll
                )
                streaks[key] = streak
                if onset:
                    onsets[key] = onset
        elif rule.signal in poll.unreadable or driver_hides_gpus:
            # Its streaks start over. Its conditions stay, but only latched ones are certain.
            streaks = {
                (kind, subject): polls for (kind, subject), polls in streaks.items() if kind != name
            }
            for subject in subjects_with_condition:
                onsets[name, subject] = replace(onsets[name, subject], unknown=rule.latch == "no")
    running_streaks = {key: polls for key, polls in streaks.items() if polls}
    return replace(state, onsets=onsets, streaks=running_streaks)


def _keep_types[Value](
    entries: Mapping[ConditionKey, Value], condition_types: Container[str]
) -> dict[ConditionKey, Value]:
    """Return the entries that belong to these types of condition."""
    return {
        (kind, subject): value
        for (kind, subject), value in entries.items()
        if kind in condition_types
    }


def _apply_reboot(state: HealthState, boot_id: str, rules: HealthRules) -> HealthState:
    """End what a reboot cures. Polled conditions stay until their signals are good."""
    lasting_types = {name for name, rule in rules.items() if rule.latch != "until_reboot"}
    # ``last_line`` is the number of the last kernel log line that is dealt with. After a real
    # reboot, -1 makes every line of the new log count. Without an earlier boot id, we see this node
    # for the first time, and None makes ``_count_events`` skip the old lines.
    last_line = -1 if state.boot_id else None
    return HealthState(
        boot_id,
        last_line,
        state.slots,
        state.inventory,
        onsets=_keep_types(state.onsets, lasting_types),
        events=_keep_types(state.events, lasting_types),
    )


def apply_repair(state: HealthState, repaired_at: float, rules: HealthRules) -> HealthState:
    """End the conditions from before a repair that wait for a reboot. A reset cures them too."""
    cured = {
        (name, subject)
        for (name, subject), onset in _keep_types(state.onsets, rules).items()
        if rules[name].latch == "until_reboot" and onset.since <= repaired_at
    }
    return replace(
        state,
        onsets={key: onset for key, onset in state.onsets.items() if key not in cured},
        events={key: times for key, times in state.events.items() if key not in cured},
    )


def _derive_signals(state: HealthState, poll: HealthPoll) -> tuple[HealthState, list[HealthSignal]]:
    """Return the updated state, and the polled signals with their rates and shortfalls.

    Those values depend on earlier polls, which the state remembers.
    """
    state = renumber_gpus(state, signals.gpu_slots(state.slots, poll.reading))
    previous = dict(state.previous)
    with_rates = []
    for signal in signals.extract_signals(poll.reading, state.slots):
        key = (signal.name, signal.subject)
        if key in previous:
            earlier_signal, earlier_uptime_s = previous[key]
            elapsed_s = poll.uptime_s - earlier_uptime_s
            with_rates.append(signals.with_rates(signal, earlier_signal, elapsed_s))
        else:
            with_rates.append(signal)
        previous[key] = (signal, poll.uptime_s)
    with_shortfalls, inventory = signals.with_shortfalls(with_rates, state.inventory)
    return replace(state, inventory=inventory, previous=previous), with_shortfalls


def renumber_gpus(state: HealthState, slots: tuple[str, ...]) -> HealthState:
    """Return the state for a node whose GPUs have other numbers, as in a new pod.

    ``slots`` has the PCI address of each GPU. What we know about a GPU follows its address.
    """
    if slots == state.slots:
        return state
    new_names = {
        signals.name_gpu(pci, state.slots): signals.name_gpu(pci, slots)
        for pci in (*state.slots, *slots)
        if pci
    }

    def rename(key: ConditionKey) -> ConditionKey:
        kind, subject = key
        return kind, new_names.get(subject, subject)

    new_inventory_keys = {
        signals.inventory_key(shortfall, old): signals.inventory_key(shortfall, new)
        for shortfall in signals.SHORTFALLS.values()
        for old, new in new_names.items()
    }
    onsets = {}
    for (kind, subject), onset in state.onsets.items():
        new_subject = new_names.get(subject, subject)
        message = onset.message.replace(subject, new_subject)
        onsets[kind, new_subject] = replace(onset, message=message)
    return replace(
        state,
        slots=slots,
        inventory={
            new_inventory_keys.get(key, key): count for key, count in state.inventory.items()
        },
        onsets=onsets,
        events={rename(key): times for key, times in state.events.items()},
        streaks={rename(key): polls for key, polls in state.streaks.items()},
        previous={rename(key): earlier for key, earlier in state.previous.items()},
    )


def _advance_condition(
    rule: Rule,
    onset: ConditionOnset | None,
    streak: int,
    signal: HealthSignal | None,
    poll: HealthPoll,
) -> tuple[ConditionOnset | None, int]:
    """Apply one poll to one rule and subject. Return the new onset and the new streak.

    ``onset``: None while the condition does not hold.
    ``streak``: how many polls in a row have spoken for changing that.
    ``signal``: None if the subject is gone.
    """
    if onset is None:
        if signal is None or not passes_all_tests(signal, rule.when):
            return None, 0
        # Right after a boot, hardware may still be starting, so a rule waits for its quiet time.
        is_long_after_boot = poll.uptime_s >= rule.quiet_seconds
        if streak + 1 >= rule.polls and is_long_after_boot:
            return _make_onset(rule, signal, poll.now), 0
        return None, streak + 1
    if rule.latch != "no":  # only a reboot or an operator ends it
        return onset, 0
    # The condition holds, so see whether it ends. ``stays_while`` can keep it although ``when`` is
    # no longer met. ``still_holds`` is None if a value that the rule tests could not be read. The
    # condition then stays, and is marked as unknown.
    still_holds = signal is not None and (
        passes_all_tests(signal, rule.when)
        or passes_all_tests(signal, rule.stays_while or rule.when)
    )
    if still_holds is not False:
        return replace(onset, unknown=still_holds is None), 0
    if streak + 1 >= GOOD_POLLS:
        return None, 0
    return onset, streak + 1


def _count_events(
    state: HealthState, poll: HealthPoll, polled_signals: Sequence[HealthSignal], rules: HealthRules
) -> HealthState:
    """Count the new lines of the kernel log and the polled signals that meet these rules.

    A rule's condition holds while ``rule.count`` events lie within its window. What follows an
    event within BURST_S belongs to that event. ``last_line`` is the number of the newest line that
    must not count again.
    """
    windows_s = {name: rule.window_seconds for name, rule in rules.items()}
    events = {
        (name, subject): tuple(at for at in times if poll.now - at < windows_s.get(name, 0))
        for (name, subject), times in state.events.items()
    }
    onsets = dict(state.onsets)
    last_line = state.last_line
    # When we see a log for the first time, skip its old lines: the fault may be repaired by now.
    if last_line is None and poll.lines is not None:
        last_line = max((line.number for line in poll.lines if line.age_s > OLD_LINE_S), default=-1)
    logged = [
        (signals.parse_log_signal(text, state.slots), line_number)
        for text, line_number in _list_new_messages(state, poll, last_line)
    ]
    polled = [(signal, None) for signal in polled_signals]
    for signal, line_number in (*logged, *polled):
        for name, rule in _find_rules_met_by(signal, rules).items():
            key = (name, signal.subject)
            # Only lines that meet a rule move ``last_line``. Reading the others again has no
            # effect. NVML's XIDs have no line number.
            if line_number is not None:
                last_line = max(line_number, last_line or 0)
            times = events.get(key, ())
            is_new_event = not times or poll.now - times[-1] >= BURST_S
            if is_new_event:
                times = (*times, poll.now)[-rule.count :]
                events[key] = times
            if len(times) >= rule.count:
                onsets.setdefault(key, _make_onset(rule, signal, poll.now))
    # Remember NVML's XIDs, so that they don't count again if the log becomes readable.
    reported_by_nvml = {_xid_key(text): poll.uptime_s for text in poll.xid_events}
    return replace(
        state,
        last_line=last_line,
        onsets=_drop_expired_onsets(onsets, events, rules),
        events={key: times for key, times in events.items() if times},
        from_nvml=state.from_nvml | reported_by_nvml,
    )


def _list_new_messages(
    state: HealthState, poll: HealthPoll, last_line: int | None
) -> list[tuple[str, int | None]]:
    """Return (text, line number) for the kernel log's new lines, then for NVML's new XIDs.

    A text that repeats in the log appears once, with its last line number, because repeats within
    one poll count as one event. NVML's XIDs have None for a number. ``last_line`` is the last line
    that is dealt with, or None if the log has not been readable yet.
    """
    number_by_text = {}
    for line in poll.lines or ():
        is_unread = last_line is not None and line.number > last_line
        if is_unread and not _came_from_nvml(line, state, poll):
            number_by_text[line.text] = line.number
    return [*number_by_text.items(), *((text, None) for text in poll.xid_events)]


def _drop_expired_onsets(
    onsets: Mapping[ConditionKey, ConditionOnset],
    events: Mapping[ConditionKey, tuple[float, ...]],
    rules: HealthRules,
) -> dict[ConditionKey, ConditionOnset]:
    """Leave out the conditions of these rules that have too few events left, unless they latch."""
    needed_events = {name: rule.count for name, rule in rules.items() if rule.latch == "no"}
    return {
        (name, subject): onset
        for (name, subject), onset in onsets.items()
        if len(events.get((name, subject), ())) >= needed_events.get(name, 0)
    }


def _came_from_nvml(line: KernelLogLine, state: HealthState, poll: HealthPoll) -> bool:
    """Return whether we have already counted this line's XID, as an event from NVML."""
    if not state.from_nvml:
        return False
    # Both times are the node's uptime. A line that was logged after NVML's last report of the same
    # XID is a new error.
    reported_at = state.from_nvml.get(_xid_key(line.text))
    logged_at = poll.uptime_s - line.age_s
    return reported_at is not None and logged_at <= reported_at


def _xid_key(text: str) -> str:
    """Return the key of ``HealthState.from_nvml`` for a line: its GPU's address and its XID."""
    signal = signals.parse_log_signal(text, slots=())
    return f"{signal.subject}: {signal.values.get('code')}"


def _find_rules_met_by(signal: HealthSignal, rules: HealthRules) -> HealthRules:
    """Return the rules that an event meets.

    A fallback rule counts only if no other enforced rule explains the event.
    """
    met = {
        name: rule
        for name, rule in rules.items()
        if rule.signal == signal.name and passes_all_tests(signal, rule.when)
    }
    is_explained = any(rule.enforce and not rule.fallback for rule in met.values())
    return {name: rule for name, rule in met.items() if not (rule.fallback and is_explained)}


def _make_onset(rule: Rule, signal: HealthSignal, now: float) -> ConditionOnset:
    """Begin a condition. Its evidence is the line of the log, or else the tested values."""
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


def clear_conditions(state: HealthState, rules: HealthRules) -> HealthState:
    """End all conditions.

    If one was about missing hardware, the node as it is now becomes the standard.
    """
    ended = state.onsets.keys()
    # A rule about missing hardware tests a value such as "gpus_missing". Once the inventory forgets
    # the highest count behind that value, nothing is missing any more.
    inventory_to_forget = {
        signals.inventory_key(tested_value, subject)
        for name, subject in ended
        if name in rules
        for tested_value in rules[name].when
    }
    accepts_missing_gpus = signals.inventory_key("gpus_missing", "") in inventory_to_forget
    return replace(
        state,
        # ``slots`` has the PCI address of each GPU number, also for missing GPUs. Empty it, so that
        # the next poll numbers only the GPUs that are left.
        slots=() if accepts_missing_gpus else state.slots,
        inventory={
            key: count for key, count in state.inventory.items() if key not in inventory_to_forget
        },
        onsets={},
        events={key: times for key, times in state.events.items() if key not in ended},
        streaks={key: polls for key, polls in state.streaks.items() if key not in ended},
    )


def list_conditions(state: HealthState, rules: HealthRules) -> list[Condition]:
    """Return the conditions that hold, each with its action and remedy.

    NVIDIA's driver may name a recovery action for a GPU, such as a reset. Rules with ``overrules``
    watch for that. While such a rule's condition holds, its action and remedy replace those of the
    same GPU's XID conditions.
    """
    onsets = dict(sorted(_keep_types(state.onsets, rules).items()))
    overruling = {}  # for each GPU, the newest rule that decides about its XIDs
    for name, subject in sorted(onsets, key=lambda key: onsets[key].since):
        if rules[name].overrules and rules[name].enforce:
            overruling[subject] = rules[name]
    conditions = []
    for (name, subject), onset in onsets.items():
        rule = rules[name]
        deciding_rule = overruling.get(subject, rule) if rule.signal == "xid" else rule
        status = ConditionStatus.UNKNOWN if onset.unknown else ConditionStatus.TRUE
        # A rule that is not enforced only records its condition.
        action = deciding_rule.action if rule.enforce else HealthAction.RECORD
        conditions.append(
            Condition(
                name,
                subject,
                status,
                onset.reason or name,
                onset.message,
                onset.since,
                SEVERITIES[action],
                action,
                deciding_rule.remedy,
                onset.evidence,
                latched=rule.latch != "no",
                is_fatal=deciding_rule.fatal and action is HealthAction.DRAIN,
                repair=deciding_rule.repair,
            )
        )
    return conditions


def has_pending_fault(state: HealthState, rules: HealthRules) -> bool:
    """Return whether a signal is bad that will take the node out if it lasts."""
    about_to_begin = state.streaks.keys() - state.onsets.keys()
    return any(rules[name].enforce and rules[name].action in BLOCKING for name, _ in about_to_begin)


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
