"""Stages that were saved while KeepStep's hooks were not on PYTHONPATH, as under release 0.2, are found again."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.workers.agent.shell_jobs import run_job

TRAINS = """
import os, sys, numpy, keepstep
run = keepstep.start("plain")
run.restore(total=numpy.zeros(1))
print(run.steps, file=open("results", "a"), flush=True)
for step in range(run.steps, int(sys.argv[1])):
    if (step, os.environ["KEEPSTEP_GENERATION"]) == (3, "0"):
        os.killpg(0, 9)
    run.step()
"""
EXTENDS_PATH = """
if [ $KEEPSTEP_GENERATION = 0 ]; then unset PYTHONPATH; else PYTHONPATH=$KEEPSTEP_SITE; fi
PYTHONPATH=src:$PYTHONPATH python train.py 1
PYTHONPATH=src${PYTHONPATH:+:$PYTHONPATH} python train.py 2
PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}src python train.py 5
exit
"""


@pytest.mark.slow
def test_a_script_that_extends_pythonpath_keeps_its_stages(tmp_path: Path) -> None:
    first_steps, _, logs = run_job(tmp_path, TRAINS, command=("bash", "-ec", EXTENDS_PATH), processes_per_node=1)
    assert "".join(first_steps) == "000123", logs
