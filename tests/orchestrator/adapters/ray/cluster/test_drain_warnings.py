"""A drain that is cut short says so. Ray's node is a stand-in whose head does not answer."""

from __future__ import annotations

import sys
from concurrent.futures import Future
from contextlib import suppress
from types import SimpleNamespace

import pytest

from orchestrator.adapters.ray.cluster.node_drain import NodeDrain


@pytest.mark.slow
@pytest.mark.parametrize(("limit_s", "why"), [(0, "its 0 s are over"), (300, "it was interrupted")])
def test_the_deadline_and_a_second_ctrl_c_warn(limit_s: float, why: str) -> None:
    client, said = Future[None](), list[str]()
    node = SimpleNamespace(get_gcs_client=client.result, dead_processes=sys.exit)  # exits as the handler of SIGINT does
    with suppress(SystemExit):
        NodeDrain(node, limit_s, said.append).run()
    client.set_exception(ConnectionError())
    assert why in "".join(said)
