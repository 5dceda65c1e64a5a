"""The examples get no alarm, rollback or move. ``test_fine_tuning.py`` runs the one that needs a download."""

import pytest
import yaml

from keepstep.protocol.reasons import RECURRING
from tests.cluster.conftest import EXAMPLES, Server

FILES = sorted({str(file.relative_to(EXAMPLES)) for file in EXAMPLES.rglob("*.yaml")} - {"fine_tune/job.yaml", "char_lm/sweep.yaml"})
STEPS = 300


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", FILES)
def test_an_example_succeeds_without_incidents_or_alarms(server: Server, name: str) -> None:
    spec = yaml.safe_load((EXAMPLES / name).read_text())
    folder = ((EXAMPLES / name).parent / spec.pop("working_dir", ".")).resolve()
    if "--epochs" not in spec["command"]:
        spec |= {"command": [*spec["command"], "--steps", str(STEPS)], "success": {"steps": STEPS}}
    job = server.submit({str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*.py")}, **spec)
    assert (job.wait(600)["state"], job.items("incidents")) == ("SUCCEEDED", [])
    assert not {*RECURRING, "NodesChanged"} & set(job.reasons())
