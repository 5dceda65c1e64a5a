"""When conditions begin and end, with the shipped rules."""

from dataclasses import replace
from typing import Any

import pytest

from workers.health import tracking
from workers.health.config_files import load_config
from workers.health.monitor_state import MonitorState, dump_monitor_state, load_monitor_state
from workers.health.tracking import HealthPoll, HealthState, KernelLogLine

RULES = load_config().rules
PCI = ("0000:1b:00", "0000:3b:00")


def xid(code: int, rest: str = "pid=1, name=python", pci: str = PCI[1]) -> str:
    return f"NVRM: Xid (PCI:{pci}): {code}, {rest}"


def disk(free_mb: int, free_percent: float = 1, use: str = "temporary") -> dict[str, Any]:
    return {"disk": {"/tmp": {"use": use, "free_mb": free_mb, "free_percent": free_percent}}}


def gpu(**values: Any) -> dict[str, Any]:
    """Two GPUs; the values are those of GPU 1."""
    return {"driver": {"": {"gpus": 2}}, "gpu": {"0": {"pci": PCI[0]}, "1": {"pci": PCI[1], **values}}}


def port(kind: str = "infiniband", **values: Any) -> dict[str, Any]:
    return {"link": {"mlx5_0 port 1": {"kind": kind, "up": 1, **values}}}


class Node:
    """Shows its whole kernel log at every poll, as it does to a new monitor."""

    def __init__(self) -> None:
        self.state, self.rules, self.now, self.booted_at = HealthState(), dict(RULES), 1e6, 0.0
        self.lines: list[tuple[float, str]] = []

    def poll(self, reading: dict[str, Any] | None = None, times: int = 1, unreadable: tuple[str, ...] = ()) -> dict[str, str]:
        """Poll ``times`` times, 5 s apart. Return the action of each condition by its type."""
        for _ in range(times):
            self.now += 5
            lines = [KernelLogLine(number, self.now - at, text) for number, (at, text) in enumerate(self.lines)]
            read = gpu() if reading is None else reading
            poll = HealthPoll(self.now, str(self.booted_at), self.now - self.booted_at, read, frozenset(unreadable), lines)
            self.state = tracking.apply_poll(self.state, poll, self.rules)
        return {one.type: one.action for one in self.conditions}

    def log(self, *lines: str, age_s: float = 0) -> dict[str, str]:
        self.lines += [(self.now - age_s, line) for line in lines]
        return self.poll()

    @property
    def conditions(self) -> list[Any]:
        return tracking.list_conditions(self.state, self.rules)

    def restart_monitor(self) -> None:
        self.state = load_monitor_state(dump_monitor_state(MonitorState(self.state))).real

    def reboot(self) -> None:
        self.restart_monitor()
        self.booted_at, self.lines = self.now, []

    def clear(self) -> None:
        self.state = tracking.clear_conditions(self.state, self.rules)


@pytest.fixture
def node() -> Node:
    return Node()


CONDITIONS_BY_LOG_LINE = {
    **{xid(code): {"XidApplication": "record"} for code in (13, 31, 94)},
    **{xid(code): {"XidHarmless": "record"} for code in (43, 45, 63, 74)},
    **{xid(code): {"XidFatal": "drain"} for code in (48, 95)},
    xid(79): {"XidNeedsReboot": "drain"},
    xid(79, pci="0000:3B:00 GPU-I:05"): {"XidNeedsReboot": "drain"},
    xid(79, pci="0000:ff:00"): {"XidOtherGpu": "warn"},
    xid(999): {"XidUnknown": "warn"},
    xid(149, "NETIR_LINK_EVT Fatal XC0 i0 Link 00"): {"XidNvlinkFatal": "drain"},
    xid(149, "NETIR_LINK_EVT Nonfatal XC0 i0 Link 00"): {"XidUnknown": "warn"},
    xid(154, "GPU recovery action changed from 0x0 (None) to 0x2 (Node Reboot Required)"): {
        "XidAsksForReboot": "drain",
        "XidHarmless": "drain",
    },
    xid(154, "GPU recovery action changed from 0x1 (GPU Reset Required) to 0x0 (None)"): {"XidHarmless": "record"},
    xid(790).partition("0, pid")[0]: {},  # cut after "79"
    f"audit: name={xid(79)}": {},
    xid(13, "name=): 79, {x}"): {"XidApplication": "record"},
    "nvidia-nvswitch3: SXid (PCI:0000:05:00.0): 20034, Fatal, Link 30 LTSSM Fault Up": {"SwitchFault": "drain"},
    "nvidia-nvswitch3: SXid (PCI:0000:05:00.0): 12028, Non-fatal, Link 32": {},
    "EXT4-fs error (device sda1): ext4_lookup": {"DiskErrors": "warn"},
    "Out of memory: Killed process 12 (python)": {},
}


@pytest.mark.parametrize("line", CONDITIONS_BY_LOG_LINE)
def test_a_kernel_log_line_raises_its_conditions(node: Node, line: str) -> None:
    assert node.log(line) == CONDITIONS_BY_LOG_LINE[line]
    assert all(one.evidence == line for one in node.conditions)


READINGS = [  # a healthy reading, a later one, and the conditions when that lasts
    (gpu(), gpu(slowdown_bits=0x01 | 0x04 | 0x20), {}),
    (gpu(), gpu(slowdown_bits=0x80), {"GpuSlowdown": "cordon"}),
    (gpu(ecc_uncorrected=2), gpu(ecc_uncorrected=3), {"EccUncorrected": "drain"}),
    (gpu(ecc_uncorrected=2), gpu(ecc_uncorrected=0), {}),
    (gpu(nvlinks=18), gpu(nvlinks=17), {"NvlinkDown": "drain"}),
    (gpu(nvlinks=0), gpu(nvlinks=0, fabric_state=0), {}),
    (gpu(nvlinks=18), gpu(), {}),
    (gpu(nvlinks=18), gpu(nvlinks=0, mig=True), {}),
    (gpu(ecc_uncorrected=2), gpu(ecc_uncorrected=3, recovery_action=0), {}),
    (gpu(), gpu(error="ResetRequired", recovery_action=4), {"GpuLost": "drain", "GpuNeedsResetWhenIdle": "cordon"}),
    (gpu(), {"driver": {"": {"error": "DriverNotLoaded", "gpus": 0}}}, {"GpuDriverUnreadable": "warn", "GpuCountLow": "drain"}),
    (gpu(), gpu(fabric_state=2), {"FabricDown": "cordon"}),
    (gpu(), gpu(fabric_state=3, fabric_failed=True), {"FabricFailed": "cordon"}),
    (gpu(), gpu(error="NoPermission"), {}),
    (gpu(), gpu(error="Unknown"), {"GpuUnreadable": "cordon"}),
    (gpu(), gpu(remap_pending=True, remap_failed=True), {"RowRemapPending": "warn", "RowRemapFailed": "drain"}),
    (gpu(pcie_lanes=16), gpu(pcie_lanes=8, busy_percent=0), {}),
    (gpu(pcie_lanes=16), gpu(pcie_lanes=8, busy_percent=99), {"PcieNarrow": "record"}),  # not enforced
    (gpu(), {"driver": {"": {"error": "NoPermission"}}}, {"GpuDriverUnreadable": "warn"}),
    ({}, disk(20_000, 1), {}),  # a large disk
    ({}, disk(60, 95), {}),  # a small one
    ({}, disk(0, 0, "storage"), {"DiskLow": "warn"}),
    ({}, {"host": {"": {"cpu_percent": 100, "memory_percent": 95}}}, {}),
    ({}, {"link": {"ib": {"kind": "infiniband", "up": 0}}}, {}),  # never had a cable
    ({"link": {"ib": {"up": 1}}}, {"link": {"ib": {"kind": "infiniband", "up": 0}}}, {"InfinibandDown": "drain"}),
    (port(rate=400), port(rate=200), {"InfinibandSlow": "drain"}),
    (port(rate=200), port(rate=400), {}),
    ({}, {"probe": {"log": {"name": "kernel", "error": "denied", "gpus_known": 0}}}, {}),
    ({}, {"probe": {"log": {"name": "kernel", "error": "denied", "gpus_known": 8}}}, {"KernelLogUnreadable": "warn"}),
]


@pytest.mark.parametrize(("before", "after", "expected"), READINGS)
def test_a_lasting_reading_raises_its_conditions(
    node: Node, before: dict[str, Any], after: dict[str, Any], expected: dict[str, str]
) -> None:
    assert node.poll(before) == {}
    assert node.poll(after, times=12) == expected


@pytest.mark.parametrize(
    ("kind", "gap_s", "drains"),
    [("infiniband", 3600, True), ("infiniband", 13 * 3600, False), ("infiniband", 10, False), ("ethernet", 3600, False)],
    ids=["within a day", "in over a day", "in one burst", "ethernet"],
)
def test_the_third_outage_of_an_infiniband_port_within_a_day_drains_its_node(node: Node, kind: str, gap_s: float, drains: bool) -> None:
    for outages in range(3):
        assert "drain" not in node.poll(port(kind, outages=outages)).values()
        node.now += gap_s
    assert node.poll(port(kind, outages=3), times=9) == ({"InfinibandFlapping": "drain"} if drains else {})
    node.now += 86_400
    assert node.poll(port(kind, outages=3)) == {}


def test_a_flood_of_one_line_is_one_condition(node: Node) -> None:
    node.log(*[xid(48), xid(13)] * 10_000)
    first = node.conditions
    node.log(xid(48), xid(13))
    assert node.conditions == first
    assert [(one.reason, one.subject) for one in first] == [("Xid13", "GPU 1"), ("Xid48", "GPU 1")]


def test_old_lines_count_only_on_a_node_that_was_watched_before(node: Node) -> None:
    assert node.log(xid(79), age_s=3600) == {}
    node.restart_monitor()
    node.now += 7200
    assert node.log(xid(48), age_s=3600) == {"XidFatal": "drain"}
    node.reboot()
    node.now += 7200
    assert node.log(xid(79), age_s=3600) == {"XidNeedsReboot": "drain"}


def test_a_pending_fault_ends_when_its_signal_cannot_be_read(node: Node) -> None:
    node.poll(gpu(slowdown_bits=0x08))
    node.poll({"driver": {"": {"error": "Unknown"}}})
    assert not tracking.has_pending_fault(node.state, node.rules)


def test_a_new_monitor_does_not_count_lines_again(node: Node) -> None:
    node.log(xid(79), xid(13))
    node.clear()
    node.restart_monitor()
    node.now += 1000
    assert node.poll() == {}
    assert node.log(xid(79), xid(13)) == {"XidApplication": "record", "XidRepeated": "warn", "XidNeedsReboot": "drain"}


def test_conditions_end_with_time_a_reboot_or_a_manual_clear_depending_on_their_type(node: Node) -> None:
    node.log(xid(999), xid(79), xid(54))
    node.poll(gpu(error="GpuIsLost"))
    node.now += 86_400
    assert node.poll(times=5).keys() == {"GpuLost", "XidNeedsReboot", "XidNeedsService"}
    node.reboot()
    assert node.log(xid(48)).keys() == {"XidFatal", "XidNeedsService"}  # the numbers of lines start over
    node.clear()
    assert node.poll() == {}


def test_a_condition_needs_polls_in_a_row_to_begin_and_to_end(node: Node) -> None:
    free_mb = [9, 9, 900, 9, 9, 9, 200, 200, 200, 900, 900, 9, 900, 900, 900]
    assert "".join("x" if "DiskFull" in node.poll(disk(free)) else "." for free in free_mb) == ".....xxxxxxxxx."


def test_new_samples_do_not_change_the_stored_state(node: Node) -> None:
    node.poll(disk(9) | gpu(), times=12)
    stored = dump_monitor_state(MonitorState(node.state))
    node.poll(disk(8) | gpu(slowdown_bits=0x08))
    node.log("usb 1-1: new device")
    assert dump_monitor_state(MonitorState(node.state)) == stored


def test_links_may_be_down_for_a_while_after_a_boot(node: Node) -> None:
    node.poll(gpu(nvlinks=18))
    node.reboot()
    assert node.poll(gpu(nvlinks=0), times=119) == {}
    assert tracking.has_pending_fault(node.state, node.rules)
    assert node.poll(gpu(nvlinks=0)) == {"NvlinkDown": "drain"}
    assert not tracking.has_pending_fault(node.state, node.rules)


@pytest.mark.parametrize(("reading", "unreadable"), [({}, ("gpu",)), (gpu(), ())], ids=["probe", "value"])
def test_what_cannot_be_read_is_not_cured(node: Node, reading: dict[str, Any], unreadable: tuple[str, ...]) -> None:
    node.poll(gpu(slowdown_bits=0x08), times=9)
    node.poll(reading, times=9, unreadable=unreadable)
    assert [(one.status, one.action) for one in node.conditions] == [("unknown", "cordon")]


def test_a_missing_gpu_is_missed_until_a_person_accepts_it(node: Node) -> None:
    one_left = {"driver": {"": {"gpus": 1}}, "gpu": {"0": {"pci": PCI[1], "remap_pending": True}}}
    node.poll()
    node.reboot()
    node.poll(one_left, times=30)
    assert [(one.type, one.subject) for one in node.conditions] == [("GpuCountLow", ""), ("RowRemapPending", "GPU 1")]
    node.clear()
    assert node.poll(one_left, times=5) == {"RowRemapPending": "warn"}


def test_the_recovery_action_of_the_driver_wins(node: Node) -> None:
    node.log(xid(48), xid(48, pci=PCI[0]))
    node.poll(gpu(recovery_action=4), times=2)
    fatal = [(one.action, one.remedy) for one in node.conditions if one.type == "XidFatal"]
    assert fatal == [("drain", RULES["XidFatal"].remedy), ("cordon", RULES["GpuNeedsResetWhenIdle"].remedy)]


def test_changed_rules_apply_to_conditions_that_hold(node: Node) -> None:
    node.log(xid(48), xid(79))
    del node.rules["XidNeedsReboot"]
    node.rules["XidFatal"] = replace(RULES["XidFatal"], enforce=False)
    assert node.poll() == {"XidFatal": "record"}


@pytest.mark.parametrize("text", ["", "[]", '{"real": 1}'])
def test_a_damaged_monitor_state_loads_as_empty(text: str) -> None:
    assert load_monitor_state(text) == MonitorState()


def test_an_xid_from_nvml_does_not_count_again_when_the_log_becomes_readable() -> None:
    node = Node()
    node.lines.append((node.now - 1, xid(13)))
    poll = HealthPoll(node.now, str(node.booted_at), node.now, gpu(), xid_events=[xid(13, "from an NVML event")])
    node.state = tracking.apply_poll(node.state, poll, node.rules)
    node.restart_monitor()
    node.now += tracking.BURST_S
    assert node.poll() == {"XidApplication": "record"}
    assert "XidRepeated" in node.log(xid(13))


def pod(*addresses: str, **values: Any) -> dict[str, Any]:
    return {"gpu": {str(index): {"pci": pci, **values} for index, pci in enumerate(addresses)}}


def test_a_fault_stays_with_its_gpu_when_a_new_pod_gets_others(node: Node) -> None:
    node.log(xid(54))
    for addresses, name in (((PCI[1], "0000:5b:00"), "GPU 0"), (("0000:5b:00", "0000:7b:00"), f"GPU at {PCI[1]}"), (PCI, "GPU 1")):
        node.restart_monitor()
        assert node.poll(pod(*addresses)) == {"XidNeedsService": "drain"}
        assert [(one.subject, one.message) for one in node.conditions] == [(name, f"{name} needs a technician (XID 54)")]


def test_a_gpu_is_compared_only_with_itself(node: Node) -> None:
    node.poll(pod(PCI[0], nvlinks=12))
    assert node.poll(pod(PCI[1], nvlinks=0), times=10) == {}
    assert node.poll(pod(PCI[0], nvlinks=0), times=10) == {"NvlinkDown": "drain"}


@pytest.mark.parametrize(("seconds", "actions"), [(0, {}), (60, {"UnkillableProcess": "cordon"})])
def test_a_process_that_survives_sigkill_cordons_its_node(node: Node, seconds: int, actions: dict[str, str]) -> None:
    assert node.poll({"host": {"": {"killed_seconds": seconds, "killed_process": "python (pid 7)"}}}, times=3) == actions
