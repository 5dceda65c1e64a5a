"""A drain that is cut short says so. Ray's node is a stand-in."""

import sys
import time
from concurrent.futures import Future
from contextlib import suppress
from types import SimpleNamespace

import pytest

from orchestrator.cluster.processes import node_drain
from orchestrator.cluster.processes.node_drain import NodeDrain
from workers.system.shutdown_notices import ShutdownNotices


@pytest.mark.slow
@pytest.mark.parametrize(("limit_s", "why"), [(0, "its 0 s are over"), (300, "it was interrupted")])
def test_the_deadline_and_a_second_ctrl_c_warn(limit_s: float, why: str) -> None:
    client, said = Future[None](), list[str]()
    node = SimpleNamespace(get_gcs_client=client.result, dead_processes=sys.exit)  # exits as the handler of SIGINT does
    with suppress(SystemExit):
        NodeDrain(node, limit_s, said.append).run()
    client.set_exception(ConnectionError())
    assert why in "".join(said)


class KeyValueStore(dict[tuple[bytes, bytes], bytes]):
    def internal_kv_put(self, key: bytes, value: bytes, overwrite: bool, namespace: bytes, timeout: float) -> None:
        self[namespace, key] = value

    def internal_kv_multi_get(self, keys: list[bytes], namespace: bytes, timeout: float) -> dict[bytes, bytes]:
        return {key: self[namespace, key] for key in keys if (namespace, key) in self}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("total_s", "progresses", "last_words"),
    [(None, True, "draining"), (None, False, "no save has made progress"), (1, True, "its 1 s are over")],
)
def test_only_a_deadline_from_outside_cuts_a_save_short(
    monkeypatch: pytest.MonkeyPatch, total_s: float | None, progresses: bool, last_words: str
) -> None:
    store, said, ends_at = KeyValueStore(), list[str](), time.monotonic() + 3

    def list_groups() -> set[str]:
        if time.monotonic() > ends_at:
            ShutdownNotices(store).confirm_end("job.1")
        elif progresses:
            ShutdownNotices(store).report_progress("job.1")
        return {"job.1"}

    for name, value in {"DEFAULT_S": 1.0, "POLL_S": 0.02, "CLEANUP_S": 0.0}.items():
        monkeypatch.setattr(node_drain, name, value)
    monkeypatch.setattr(node_drain, "_ReservationCache", lambda _: SimpleNamespace(list_groups=list_groups))
    NodeDrain(SimpleNamespace(node_id="node", get_gcs_client=lambda: store, dead_processes=list), total_s, said.append).run()
    assert last_words in said[-1]
