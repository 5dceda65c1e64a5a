"""The server's calls for ``keepstep exec`` reach agents of this release and of earlier ones."""

from __future__ import annotations

import inspect
from types import SimpleNamespace

import pytest

from workers.agent.actor import Agent


@pytest.mark.slow
@pytest.mark.parametrize("method", ["write_exec", "read_exec", "end_exec"])
def test_the_server_passes_arguments_by_name(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    from orchestrator.adapters.ray.driver import groups

    _, *names = inspect.getfullargspec(getattr(Agent, method)).args
    agent = SimpleNamespace(**{method: SimpleNamespace(remote=lambda **arguments: arguments)})
    monkeypatch.setattr(groups, "_find_actor", lambda name: agent)
    monkeypatch.setattr(groups.ray, "get", lambda answer, timeout: answer)
    sent = groups.RayGroups.call_exec(None, "job-a", 1, 0, method, *names)
    assert sent == {name: name for name in names}
