"""A node's record of 0.3 keeps its cordons and conditions."""

import json
from dataclasses import asdict
from pathlib import Path

import pytest
from pydantic import TypeAdapter

from orchestrator.nodes.model.records import NodeRecord
from tests.orchestrator.nodes.fleet import fault
from tests.releases.upgrades import upgrade_with

pytestmark = pytest.mark.slow


def test_an_upgraded_node_keeps_its_cordons_and_its_fault(tmp_path: Path) -> None:
    manual = json.dumps({"wish": "cordoned", "owner": "ann", "reason": "new fan", "at": 1})
    automatic = json.dumps({"wish": "draining", "owner": "keepstep", "reason": "XID 79", "at": 2})
    reported, found = (json.dumps([asdict(one)]) for one in (fault(), fault("record", "StorageUnverified")))
    change = f"UPDATE nodes SET manual = '{manual}', automatic = '{automatic}', reported = '{reported}', found = '{found}'"
    (stored,) = upgrade_with(tmp_path, change, "SELECT record FROM nodes WHERE name = 'local-1'")
    record = TypeAdapter(NodeRecord).validate_json(stored)
    assert record.manual.reason == "new fan"
    assert record.desired == "draining"
    assert record.quarantine_state == "faulty"
    assert record.conditions == [fault()]
