"""Runs a node's active checks in child processes, each with a deadline.

A check that does not finish is unknown, not failed.
"""

import time
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from importlib.util import find_spec

from keepstep.system.accelerators.vendors import NVIDIA, detect_vendor
from workers.contract.health import CheckLevel, CheckResult, CheckStatus
from workers.contract.names import LOOPBACK
from workers.health.child_client import ChildCallError, ProbeProcess
from workers.health.rules import HealthConfig
from workers.system.network import PortBlock

# Functions in checks/suite.py.
SOLO_CHECKS = ("launch", "matrix", "memory", "disk", "shared_memory", "storage", "gpu")
CHECKS = (*SOLO_CHECKS, "all_reduce", "network")
# If one rank could not take part, the errors of the others prove nothing.
_PRECEDENCE = (CheckStatus.SKIPPED, CheckStatus.UNKNOWN, CheckStatus.FAILED, CheckStatus.PASSED)


@dataclass(frozen=True)
class Rendezvous:
    """Where the ranks of an all-reduce meet.

    ``gpus``: how many each node uses; 0: the ranks use the CPU.
    """

    host: str
    port: int
    gpus: int


def negotiate_rendezvous(first: Rendezvous, second: Rendezvous) -> Rendezvous:
    """Return how two nodes meet, given their offers.

    They use as many GPUs as both can, because each GPU may have its own network card.
    """
    if first.host == second.host:  # use the CPU, because NCCL refuses two ranks on one GPU
        return replace(first, gpus=0)
    return replace(first, gpus=min(first.gpus, second.gpus))


def combine_rank_results(ranks: Sequence[CheckResult]) -> CheckResult:
    """Return the result of an all-reduce, given those of its ranks."""
    return min(ranks, key=lambda result: _PRECEDENCE.index(result.status))


def checks_timeout_s(config: HealthConfig) -> float:
    """Return the seconds after which all checks of a node have a result."""
    return len(CHECKS) * (config.check_timeout_seconds + config.load_seconds)


class CheckRunner:
    """Runs a node's active checks in child processes.

    ``gpus``: those that checks may use, from ``idle_gpus``.
    ``failing``: the checks whose data we corrupt on purpose. That happens in a drill, which plays
    back the recording of a faulty device.
    ``killed``: for each check, the last process that took too long. The runners of a node share it,
    so that unkillable processes don't pile up.
    """

    def __init__(
        self,
        config: HealthConfig,
        storage: str,
        gpus: Sequence[str] = (),
        failing: Collection[str] = (),
        killed: dict[str, ProbeProcess] | None = None,
    ) -> None:
        self._killed_processes = {} if killed is None else killed
        self._config = config
        self._storage = storage
        self._gpus = gpus
        self._failing_checks = failing
        vendor = detect_vendor() or NVIDIA
        # The child processes see only the GPUs that checks may use.
        self._env = {
            vendor.visible: ",".join(gpus) or vendor.none_visible,
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }

    def run(self, level: CheckLevel) -> tuple[CheckResult, ...]:
        """Run all checks that need no other node.

        The last is an all-reduce within the node. A quick run does that only with several GPUs.
        """
        load_s = self._config.load_seconds if level is CheckLevel.LOAD else 0.0
        results = self._run_solo_checks(load_s)
        has_several_gpus = len(self._gpus) > 1
        if level is CheckLevel.QUICK and not has_several_gpus:
            return tuple(results)
        block = PortBlock(LOOPBACK)
        block.free()  # we only need a free port
        # One rank for each GPU. With fewer than two GPUs, two ranks on the CPU.
        size = max(2, len(self._gpus))
        rendezvous = Rendezvous(LOOPBACK, block.port, gpus=size if has_several_gpus else 0)
        return (*results, self._all_reduce("all_reduce", rendezvous, range(size), size, LOOPBACK))

    def run_network_check(self, rendezvous: Rendezvous, node: int, address: str) -> CheckResult:
        """Be ``node`` 0 or 1 in an all-reduce of two nodes, with a rank for each GPU.

        ``address``: this node's.
        """
        # We have fewer idle GPUs now than when the two nodes agreed on their number.
        if len(self._gpus) < rendezvous.gpus:
            return CheckResult(
                "network", CheckStatus.UNKNOWN, "a program began to use one of the GPUs"
            )
        ranks_per_node = max(1, rendezvous.gpus)
        our_ranks = range(node * ranks_per_node, (node + 1) * ranks_per_node)
        return self._all_reduce("network", rendezvous, our_ranks, 2 * ranks_per_node, address)

    def _run_solo_checks(self, load_s: float) -> list[CheckResult]:
        """Run SOLO_CHECKS one after the other, each under load for ``load_s``.

        They share a child process. If it hangs or dies, the next check gets a new one.
        """
        results = []
        child = None
        with ExitStack() as children:
            for name in SOLO_CHECKS:
                # Skip a check whose last process still hangs in the kernel, so that those don't
                # pile up.
                stuck = self._report_if_stuck(name)
                if stuck:
                    results.append(stuck)
                    continue
                try:
                    child = child or children.enter_context(closing(ProbeProcess(self._env)))
                except OSError as error:
                    return [
                        CheckResult("launch", CheckStatus.FAILED, f"Python cannot start: {error}")
                    ]
                child.send(
                    "checks.suite.run",
                    name,
                    load_s,
                    self._storage,
                    len(self._gpus),
                    # In a drill, the check corrupts its own data, so that it fails.
                    name in self._failing_checks,
                )
                limit_s = self._config.check_timeout_seconds + load_s
                result = self._await_result(name, child, time.monotonic(), limit_s)
                results.append(result)
                if result.status is CheckStatus.UNKNOWN:
                    child.close()
                    child = None
        return results

    def _all_reduce(
        self, name: str, rendezvous: Rendezvous, ranks: Sequence[int], size: int, address: str
    ) -> CheckResult:
        """Run ``ranks`` of an all-reduce with ``size`` ranks.

        ``address``: at which the others reach them.
        """
        if find_spec("torch") is None:
            return CheckResult(name, CheckStatus.SKIPPED, "PyTorch is not installed")
        # Skip the check if its last process still hangs in the kernel, so that those don't pile up.
        stuck = self._report_if_stuck(name)
        if stuck:
            return stuck
        began = time.monotonic()
        limit_s = self._config.check_timeout_seconds
        with ExitStack() as stack:
            try:
                children = [stack.enter_context(closing(ProbeProcess(self._env))) for _ in ranks]
            except OSError as error:
                return CheckResult(name, CheckStatus.UNKNOWN, f"Python cannot start: {error}")
            meeting = (rendezvous.host, rendezvous.port)
            # PyTorch tries twice to connect, and must give up before we do.
            connect_timeout_s = limit_s / 6
            for local_rank, (rank, child) in enumerate(zip(ranks, children, strict=True)):
                gpu = local_rank if rendezvous.gpus else None
                child.send(
                    "checks.torch_checks.all_reduce",
                    meeting,
                    rank,
                    size,
                    address,
                    gpu,
                    connect_timeout_s,
                    # In a drill, the rank corrupts its own data, so that the check fails.
                    name in self._failing_checks,
                )
            return combine_rank_results(
                [self._await_result(name, child, began, limit_s) for child in children]
            )

    def _report_if_stuck(self, name: str) -> CheckResult | None:
        """Return a result if the last process of this check has survived its kill, else None."""
        if name in self._killed_processes and self._killed_processes[name].alive:
            return CheckResult(
                name,
                CheckStatus.UNKNOWN,
                "its last run still hangs in the kernel; reboot the node if this lasts",
            )
        return None

    def _await_result(
        self, name: str, child: ProbeProcess, began: float, limit_s: float
    ) -> CheckResult:
        """Wait for the child until ``limit_s`` after ``began``. Kill it if it takes longer."""
        try:
            output = child.result(began + limit_s - time.monotonic())
            result = self._judge_output(name, **output)
        except ChildCallError as error:  # the check itself has raised an error
            result = CheckResult(name, CheckStatus.FAILED, str(error))
        except TimeoutError:
            # We remember one process for each check. Keep the earlier one if it still hangs.
            if not self._report_if_stuck(name):
                child.close()
                self._killed_processes[name] = child
            result = CheckResult(name, CheckStatus.UNKNOWN, f"did not finish within {limit_s:g} s")
        except ChildProcessError as error:  # the child has died without an answer
            result = CheckResult(name, CheckStatus.UNKNOWN, str(error))
        return replace(result, seconds=round(time.monotonic() - began, 2))

    def _judge_output(
        self,
        name: str,
        message: str,
        gb_per_s: float | None = None,
        status: str = CheckStatus.PASSED,
    ) -> CheckResult:
        """Turn a check's output into its result. A speed below the configured minimum fails."""
        if gb_per_s is None:
            return CheckResult(name, CheckStatus(status), message)
        minimum = self._config.minimum_gb_per_second.get(name, 0.0)
        if gb_per_s < minimum:
            return CheckResult(
                name,
                CheckStatus.FAILED,
                f"reached {gb_per_s:.2f} GB/s, but the minimum is {minimum:g} GB/s",
            )
        return CheckResult(name, CheckStatus.PASSED, f"{message} at {gb_per_s:.2f} GB/s")
