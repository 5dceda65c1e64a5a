"""What Ray keeps for good must not burden later jobs. These tests need no cluster."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow


def test_all_jobs_share_one_actor_class() -> None:
    from workers.agent.actor import Agent
    from workers.system.node_tasks import make_remote

    assert make_remote(Agent) is make_remote(Agent)
