"""How the errors of PyTorch's real rendezvous store are judged."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from keepstep.common.secrets import SecretMask
from keepstep.run.errors import describe_error
from tests.workers.make import ended, error
from workers.contract.messages import FailureClass, RankReport
from workers.policy.diagnosis.verdict import is_secondary_failure, judge_failure

pytestmark = pytest.mark.slow


def open_store(port: int = 0, is_master: bool = True) -> Any:
    from torch.distributed import TCPStore

    return TCPStore("127.0.0.1", port, is_master=is_master, timeout=timedelta(seconds=30), wait_for_workers=False)


def rank_that_fails_in(call: Callable[[], object]) -> RankReport:
    with pytest.raises(RuntimeError) as raised:
        call()
    return ended(1, 1, error=describe_error(raised.value, ".", SecretMask(())))


@pytest.fixture
def rank_without_store() -> RankReport:
    server = open_store()
    client = open_store(server.port, is_master=False)
    del server
    return rank_that_fails_in(lambda: client.get("key"))


def test_a_lost_store_is_a_lost_peer(rank_without_store: RankReport) -> None:
    assert judge_failure([rank_without_store]).kind is FailureClass.UNKNOWN


def test_another_exception_that_quotes_a_lost_store_is_a_lost_peer(rank_without_store: RankReport) -> None:
    assert is_secondary_failure(ended(1, 1, error=error("DistBackendError", f"got error: {rank_without_store.error.message}")))


def test_any_network_error_of_the_store_is_a_lost_peer(rank_without_store: RankReport) -> None:
    assert is_secondary_failure(ended(1, 1, error=error(rank_without_store.error.type, "No route to host")))


def test_a_port_in_use_is_no_lost_peer() -> None:
    server = open_store()
    assert not is_secondary_failure(rank_that_fails_in(lambda: open_store(server.port)))
