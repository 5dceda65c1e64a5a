"""The jobs of 0.1 and 0.2 keep their meaning, and the data that they need. The settings stay valid."""

import json
from pathlib import Path

import pytest

from orchestrator.settings import load_server_settings
from tests.releases.upgrades import upgrade_with

pytestmark = pytest.mark.slow
SOURCE = "job-64bjqi3viueq"
CHECKPOINT = "step-000000000400.a1.g1"
BUNDLE = "ab" * 32


def test_a_dollar_sign_in_env_does_not_expand(tmp_path: Path) -> None:
    change = "UPDATE jobs SET spec = json_set(spec, '$.env.PROMPT', '$HOME')"
    query = "SELECT DISTINCT json_extract(spec, '$.env.PROMPT') FROM jobs"
    assert upgrade_with(tmp_path, change, query, "0.1/backup.db") == ["$$HOME"]


@pytest.mark.parametrize(
    ("column", "path", "value", "expected"),
    [
        ("origin", "$", {"job_id": SOURCE, "url": f"/s/{SOURCE}/checkpoints/{CHECKPOINT}"}, f"start_from {SOURCE} {CHECKPOINT}"),
        ("origin", "$", {"job_id": "", "url": f"/s/{SOURCE}/checkpoints/{CHECKPOINT}"}, f"start_from {SOURCE} {CHECKPOINT}"),
        ("origin", "$", {"job_id": "", "url": f"/s/bundles/{BUNDLE}.zip/start.tar"}, f"bundle {BUNDLE} "),
        ("spec", "$.inputs.data", {"job": SOURCE, "output": "model"}, f"inputs {SOURCE} "),
        ("spec", "$.inputs.data", f"/s/{SOURCE}/work/data", f"inputs {SOURCE} "),
        ("spec", "$.inputs.data", f"/s/{SOURCE}/checkpoints/", f"inputs {SOURCE} *"),
        ("spec", "$.checkpoint.storage", f"/s/{SOURCE}/more", f"checkpoint.storage {SOURCE} "),
    ],
)
def test_the_data_that_a_job_needs_is_recorded(tmp_path: Path, column: str, path: str, value: object, expected: str) -> None:
    change = f"UPDATE jobs SET {column} = json_set({column}, '{path}', json('{json.dumps(value)}')) WHERE name = 'suspended'"
    query = "SELECT kind || ' ' || source || ' ' || checkpoint FROM data_references"
    assert expected in upgrade_with(tmp_path, change, query, "0.2/backup.db")


def test_a_removed_setting_does_not_stop_the_server(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('warm_frameworks = ["pytorch"]\nkeep_days = 9\n')
    assert load_server_settings(tmp_path).keep_days == 9
