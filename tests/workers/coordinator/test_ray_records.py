"""What Ray keeps for good must not burden later jobs. These tests need no cluster."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow


def test_all_jobs_share_one_actor_class() -> None:
    from workers.agent.actor import Agent
    from workers.system.node_tasks import make_remote

    assert make_remote(Agent) is make_remote(Agent)


def test_reservations_agree_with_the_public_table(monkeypatch: pytest.MonkeyPatch) -> None:
    from workers.coordinator.agent_actors import PlacementGroupTableData, list_reservations, state

    states = PlacementGroupTableData.PlacementGroupState.items()
    rows = [PlacementGroupTableData(placement_group_id=name.encode(), name=name, state=value).SerializeToString() for name, value in states]
    monkeypatch.setattr(state, "_global_state_accessor", SimpleNamespace(get_placement_group_table=lambda: rows))
    existing = [group["name"] for group in state.placement_group_table().values() if group["state"] != "REMOVED"]
    assert list_reservations() == (existing, len(existing) + 1)
