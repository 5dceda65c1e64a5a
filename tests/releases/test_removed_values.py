"""Values of 0.3 that no longer exist are replaced in its database."""

import json
from pathlib import Path

import pytest

from tests.releases.upgrades import upgrade_with

pytestmark = pytest.mark.slow


def test_a_claim_with_a_moving_victim_is_dropped(tmp_path: Path) -> None:
    eviction = {"job_id": "job-victim", "attempt": 1, "remedy": "move", "nodes": ["a"], "to": ["b"]}
    claim = json.dumps({"nodes": ["a"], "evictions": [eviction], "due_at": 1.0, "binds": True})
    change = f"UPDATE jobs SET turn = json_set(turn, '$.claim', json('{claim}'))"
    assert upgrade_with(tmp_path, change, "SELECT DISTINCT json_type(status, '$.scheduling.claim') FROM jobs") == ["null"]


@pytest.mark.parametrize(("old", "new"), [("roll_back", "auto"), ("warn", "warn")])
def test_a_job_keeps_its_reaction_to_nan(tmp_path: Path, old: str, new: str) -> None:
    change = f"UPDATE jobs SET spec = json_set(spec, '$.restart.divergence', '{old}')"
    assert upgrade_with(tmp_path, change, "SELECT DISTINCT json_extract(spec, '$.restart.divergence') FROM jobs") == [new]


@pytest.mark.parametrize("events", [["CurveJumped"], ["CurveJumped", "ResumeDiffers"]])
def test_a_subscription_to_curve_jumped_becomes_one_to_resume_differs(tmp_path: Path, events: list[str]) -> None:
    values = f"'ops', '*', '{json.dumps(events)}', 'json', 0, '{{}}'"
    change = f"INSERT INTO targets (name, project, events, service, created_at, health) VALUES ({values})"
    assert upgrade_with(tmp_path, change, "SELECT events FROM targets") == ['["ResumeDiffers"]']


def test_waiting_notifications_reach_the_outbox(tmp_path: Path) -> None:
    change = """
        DELETE FROM notices; DELETE FROM deliveries; DELETE FROM targets;
        INSERT INTO targets (id, name, project, events, service, created_at, health)
            VALUES (7, 'ops', 'a', '["NodeLost"]', 'json', 0, '{}');
        INSERT INTO deliveries (target_id, id, at, event, text) VALUES (7, 1, 0, 'NodeLost', 'handed over');
        INSERT INTO notices (at, event, text, affected) VALUES (0, 'NodeLost', 'new', '["a"]'), (0, 'NodeLost', 'other project', '["b"]'),
            (0, 'NodeCordoned', 'other event', '["a"]');
    """
    assert upgrade_with(tmp_path, change, "SELECT text FROM outbox ORDER BY id") == ["handed over", "new"]


def test_the_periods_of_a_deleted_job_keep_its_user_and_labels(tmp_path: Path) -> None:
    change = """
        UPDATE periods SET job_id = 'job-gone' WHERE job_id = 'job-kepdhrrybjeb';
        INSERT INTO past_labels VALUES ('job-gone', '@user', 'ada'), ('job-gone', 'team', 'vision');
    """
    query = "SELECT DISTINCT user || ' ' || labels FROM periods WHERE job_id = 'job-gone'"
    assert upgrade_with(tmp_path, change, query) == ['ada {"team": "vision"}']


def test_an_upload_becomes_a_path(tmp_path: Path) -> None:
    change = """
        UPDATE jobs SET spec = json_set(spec, '$.inputs.data', 'upload://data-0123456789abcdef');
        UPDATE meta SET value = 's3://bucket/keepstep/' WHERE key = 'storage';
    """
    inputs = upgrade_with(tmp_path, change, "SELECT DISTINCT json_extract(spec, '$.inputs.data') FROM jobs")
    assert inputs == ["s3://bucket/keepstep/uploads/data-0123456789abcdef"]


def test_a_bundle_keeps_its_owners(tmp_path: Path) -> None:
    change = """
        INSERT INTO owners VALUES ('abc', 'user:ada'), ('abc', 'project:vision');
        INSERT INTO stored_items (user, item, bytes) VALUES ('ada', 'abc', 7);
    """
    query = "SELECT owner FROM owners WHERE item = 'abc' ORDER BY owner"
    assert upgrade_with(tmp_path, change, query) == ["project:vision", "user:ada"]
