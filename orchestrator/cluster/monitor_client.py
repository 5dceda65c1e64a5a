"""The server's side of the node monitors: reads the operator's files, and passes calls to the
driver.

A "recording" is an operator's file of made-up readings, which a monitor uses in place of its node's
real devices.
"""

import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random

from keepstep.client.errors import SettingsError
from orchestrator.cluster.connection import RayCluster
from orchestrator.settings import ServerSettings
from workers.contract.health import CheckLevel, CheckResult, Condition, HealthReport, MonitorOrders
from workers.health.checks.pairing import NodePair, check_in_pairs
from workers.health.config_files import HealthFileError, load_config, load_recording
from workers.health.recording import Recording
from workers.health.rules import HealthConfig
from workers.health.tracking import make_warning

RULES_FILE = "health.toml"
DEVICES_FOLDER = "devices"
PAIRS_AT_ONCE = 16  # each takes one of the driver's threads


def make_monitor_client(cluster: RayCluster, settings: ServerSettings) -> MonitorClient:
    """Return the monitors of a server. Raises SettingsError if its rule file is invalid."""
    override = settings.state_dir / RULES_FILE
    try:
        config = load_config(override if override.exists() else None)
    except HealthFileError as error:
        raise SettingsError(str(error)) from None
    return MonitorClient(cluster, config, settings.storage, settings.state_dir / DEVICES_FOLDER)


class MonitorClient:
    """Reaches the nodes' monitors through the driver.

    Implements orchestrator.cluster.backends.MonitorBackend.

    ``devices``: the folder of recorded devices, named <node>.yaml.
    """

    def __init__(
        self, cluster: RayCluster, config: HealthConfig, storage: str, devices: Path
    ) -> None:
        self._monitors = cluster.monitors
        self._config = config
        self._storage = storage
        self._devices = devices
        # By node, time and size of the file.
        self._cached_files: dict[tuple[str, int, int], Recording | Condition] = {}
        self._pair_pool = ThreadPoolExecutor(PAIRS_AT_ONCE, "pair")

    def reports(
        self, memories: Mapping[str, str], orders: Mapping[str, MonitorOrders]
    ) -> dict[str, HealthReport]:
        """Return each node's newest report, with a warning if its recorded devices are invalid.

        ``memories``: by node name, the saved state from which a new monitor starts.
        """
        devices = self._read_devices()
        recordings = {
            node: content for node, content in devices.items() if isinstance(content, Recording)
        }
        reports = self._monitors.reports(
            self._config, self._storage, dict(memories), recordings, dict(orders)
        )
        for node, problem in devices.items():
            if isinstance(problem, Condition) and node in reports:
                reports[node] = replace(
                    reports[node], conditions=(*reports[node].conditions, problem)
                )
        return reports

    def _read_devices(self) -> dict[str, Recording | Condition]:
        """Return each node's recording, or what is wrong with it.

        Reads only files that have changed.
        """
        files = {}
        for path in self._devices.glob("*.yaml"):
            with suppress(OSError):  # just deleted
                info = path.stat()
                key = (path.stem, info.st_mtime_ns, info.st_size)
                files[key] = self._cached_files.get(key) or _load_recording_or_warning(path)
        self._cached_files = files
        return {node: content for (node, _, _), content in files.items()}

    def clear(self, node: str) -> HealthReport:
        return self._monitors.clear(node)

    def check(self, node: str, level: CheckLevel) -> tuple[CheckResult, ...]:
        return self._monitors.check(node, level)

    def check_network(
        self, nodes: Sequence[str], partners: Sequence[str]
    ) -> dict[str, CheckResult]:
        """Test the network of ``nodes`` with all-reduces in pairs, and return a result for each.

        ``partners``: other nodes that may complete a pair.
        """

        def check_pair(pair: NodePair) -> CheckResult:
            # A partner may get a job at any time, so its GPUs are off limits.
            return self._monitors.check_pair(pair, use_gpus=set(pair) <= set(nodes))

        def run(pairs: list[NodePair]) -> list[CheckResult]:
            return list(self._pair_pool.map(check_pair, pairs))

        return check_in_pairs(nodes, partners, run, Random())


def _load_recording_or_warning(path: Path) -> Recording | Condition:
    try:
        return load_recording(path)
    except HealthFileError as error:
        return make_warning(
            "RecordingInvalid", str(error)[:1000], time.time(), "Correct or delete the file."
        )
