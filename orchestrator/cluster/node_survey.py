"""Runs the checks of `keepstep doctor` on all nodes at once.

A new process does it, and Ray ends its actors with it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from typing import Any

from orchestrator.cluster.session import connect
from orchestrator.errors import Unavailable
from orchestrator.nodes.model.node import Node, NodeState
from orchestrator.storage.node_check import challenge_node
from workers.health.admission import AdmissionError, Finding, check_clock, local_versions, run_check
from workers.health.inspector import Inspector
from workers.health.storage_proof import StorageUnusable, build_not_shared_error
from workers.system.clock import SteadyClock

CONNECT_S = 60.0
START_S = 60.0
CHECKS_S = 180.0
AT_ONCE = 100
SILENT_REMEDY = (
    "check its load, that all its TCP ports are open to the cluster, "
    "and that it has the server's version of KeepStep"
)
SILENT = Finding("answer", False, "it did not run the checks", SILENT_REMEDY)


def survey_nodes(
    address: str, variables: Mapping[str, str], storage: str
) -> list[tuple[str, Finding]]:
    """Return each finding with the name of its node.

    ``variables``: see ``session.connect``. Raises Unavailable.
    """
    order = json.dumps([address, dict(variables), storage])
    limit_s = CONNECT_S + START_S + CHECKS_S
    # This runs ``main`` below. The variables hold Ray's token, so they go through standard input.
    command = [sys.executable, "-P", "-m", __name__]
    try:
        process = subprocess.run(
            command, input=order, capture_output=True, text=True, timeout=limit_s, check=False
        )
    except subprocess.TimeoutExpired:
        raise Unavailable(f"ray: no answer within {limit_s:g} s") from None
    if process.returncode:
        raise Unavailable(
            " ".join(process.stdout.split())[:300]
            or f"ray: the driver ended with exit code {process.returncode}"
        )
    return [(name, Finding(**finding)) for name, finding in json.loads(process.stdout)]


class NodeSurvey:
    """Runs the checks of `keepstep doctor` on all nodes. Needs ``session.connect``.

    Each node tests its ports only with the head and with one neighbor, so a worker's part of the
    test does not grow with the cluster.
    """

    def __init__(self, nodes: Sequence[Node], storage: str) -> None:
        import ray
        from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

        self._nodes = nodes
        self._storage = storage
        self._versions = local_versions()
        inspector: Any = ray.remote(num_cpus=0, max_concurrency=AT_ONCE)(Inspector)
        self._actors = {
            node.id: inspector.options(
                scheduling_strategy=NodeAffinitySchedulingStrategy(node.id, soft=False)
            ).remote()
            for node in nodes
        }
        self._deadline = time.monotonic() + START_S
        self._ports: dict[str, list[int]] = {}

    def run(self) -> list[tuple[str, Finding]]:
        """Run all checks, and return each finding with the name of its node."""
        # First, all nodes open some ports. One that does not answer is left out of the checks.
        listen_calls = [self._actors[node.id].listen.remote(node.address) for node in self._nodes]
        for node, call in zip(self._nodes, listen_calls, strict=True):
            with suppress(AdmissionError):
                self._ports[node.id] = self._await_answer(call)
        self._deadline = time.monotonic() + CHECKS_S
        answering = [node for node in self._nodes if node.id in self._ports]
        neighbors = [*answering[1:], *answering[:1]]  # the next in a ring
        head = next((node for node in answering if node.head), None)
        report = [(node.name, SILENT) for node in self._nodes if node.id not in self._ports]
        with ThreadPoolExecutor(AT_ONCE) as pool:
            results = pool.map(partial(self._examine, head), answering, neighbors)
            for node, findings in zip(answering, results, strict=True):
                report += [(node.name, finding) for finding in findings]
        return report

    def _examine(self, head: Node | None, node: Node, neighbor: Node) -> list[Finding]:
        """Run one node's own checks, then test its clock, its storage and its ports.

        ``head`` is None if it has not answered. The neighbor then stands in for it.
        """
        try:
            local_findings = self._await_answer(
                self._actors[node.id].examine.remote(self._versions, node.gpus)
            )
        except AdmissionError:
            return [SILENT]
        return [
            # The other local checks are about training, which a node without CPUs does not do.
            *(finding for finding in local_findings if node.cpus > 0 or finding.name == "versions"),
            run_check("clock", self._check_clock, node),
            run_check("storage", self._check_storage, node),
            run_check("ports", self._check_ports, node, head or neighbor, neighbor),
        ]

    def _check_clock(self, node: Node) -> str:
        sent_at = time.time()
        return check_clock(
            sent_at, self._await_answer(self._actors[node.id].read_clock.remote()), time.time()
        )

    def _check_storage(self, node: Node) -> str:
        """Return a sentence if the node shares the server's storage. Else raise AdmissionError."""
        url = self._storage
        try:
            why = challenge_node(
                url,
                lambda nonce: self._await_answer(self._actors[node.id].respond.remote(url, nonce)),
            )
        except StorageUnusable as error:
            raise AdmissionError(
                f"not checked, because the server cannot use {url} ({error})",
                "repair the storage, or set KEEPSTEP_STORAGE",
            ) from None
        if why is not None:
            raise build_not_shared_error(url, why)
        return f"{url} is shared with the server"

    def _check_ports(self, node: Node, head: Node, neighbor: Node) -> str:
        """Test connections to and from the head, and from the neighbor. Raises AdmissionError."""
        for source, target in ((node, head), (head, node), (neighbor, node)):
            finding = self._await_answer(
                self._actors[source.id].connect.remote(
                    target.address, self._ports[target.id], source.name
                )
            )
            if not finding.ok:
                raise AdmissionError(finding.detail, finding.remedy)
        return "open in both directions"

    def _await_answer(self, call: Any) -> Any:
        import ray

        try:
            return ray.get(call, timeout=max(0.0, self._deadline - time.monotonic()))
        except ray.exceptions.RayError:
            raise AdmissionError(SILENT.detail, SILENT_REMEDY) from None


def _survey(address: str, variables: Mapping[str, str], storage: str) -> list[tuple[str, Finding]]:
    """Connect to Ray, and check the head and every ready node that has CPUs for jobs."""
    connect(address, variables)
    # Imports Ray, which needs the settings of ``connect``.
    from orchestrator.cluster.driver.nodes import RayNodes

    nodes = [node for node in RayNodes(SteadyClock()).nodes() if node.state is NodeState.READY]
    return NodeSurvey([node for node in nodes if node.cpus > 0 or node.head], storage).run()


def main() -> None:
    """Survey the cluster that standard input names, and print the findings as JSON, or an error."""
    # Ray prints to stdout. Send that to stderr, and keep the real stdout for our answer.
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    try:
        text = json.dumps(
            [(name, asdict(finding)) for name, finding in _survey(*json.load(sys.stdin))]
        )
        code = 0
    except Exception as error:
        text = str(error)
        code = 1
    print(text, file=answers, flush=True)
    os._exit(code)  # a thread may still wait for Ray


if __name__ == "__main__":
    main()
