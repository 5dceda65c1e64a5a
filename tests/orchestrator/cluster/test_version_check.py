"""A server uses an existing Ray cluster only if its head and actors run the same KeepStep."""

import sys
from unittest.mock import Mock

import pytest

from orchestrator.cluster.driver import program
from orchestrator.cluster.processes.cluster_record import own_version
from orchestrator.errors import Unavailable


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """A new cluster whose head has our version."""
    store: dict[tuple[str, bytes], bytes] = {}
    ray = Mock()
    ray.util.list_named_actors.return_value = []
    ray.experimental.internal_kv._internal_kv_get = lambda key, namespace: store.get((namespace, key))
    ray.experimental.internal_kv._internal_kv_put = lambda key, value, namespace: store.update({(namespace, key): value.encode()})
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setitem(sys.modules, "ray.experimental", ray.experimental)
    monkeypatch.setattr(program, "_read_head_version", own_version)
    return ray


def test_a_restarted_server_accepts_the_actors_of_its_version(ray: Mock) -> None:
    program.require_same_keepstep("ks")
    ray.util.list_named_actors.return_value = ["a coordinator"]
    program.require_same_keepstep("ks")


def test_actors_from_before_an_upgrade_in_place_are_refused(ray: Mock) -> None:
    ray.util.list_named_actors.return_value = ["a coordinator"]
    with pytest.raises(Unavailable):
        program.require_same_keepstep("ks")


@pytest.mark.usefixtures("ray")
def test_a_head_of_another_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "_read_head_version", lambda: "0.0.7")
    with pytest.raises(Unavailable):
        program.require_same_keepstep("ks")
