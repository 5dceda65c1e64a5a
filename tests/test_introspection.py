"""Only the listed files read frames, source, bytecode or the heap. Such reading yields guesses, so the first list must not grow."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
READS = re.compile(
    r"\._getframe\(|\._current_frames\(|\bcurrentframe\(|\binspect\.(stack|trace|getsource\w*|getclosurevars)\("
    r"|\b(f_(back|code|globals|locals|lasti|lineno)|(tb|gi|cr)_frame|__code__|co_(code|consts|names))\b"
    r"|\bgc\.get_(objects|referents|referrers)\b|\bread_job_text\(.*source"
    r"|^ *(import|from) (ast|dis|linecache|symtable|tokenize|traceback)\b",
    re.MULTILINE,
)
READ_A_JOB = {
    "keepstep/common/training_exit.py",
    "keepstep/launcher/preload/cold_start.py",
    "keepstep/launcher/command/import_scan.py",
    "keepstep/dataloading/seek_checks.py",
    "keepstep/common/script_flow.py",
    "keepstep/common/script_loops.py",
    "keepstep/common/user_code.py",
    "workers/evidence/stacks.py",
}
SHOW_STACKS = {"api/cli/launch/__main__.py", "keepstep/run/errors.py", "keepstep/launcher/command/program.py"}
READ_OUR_SOURCE = {"keepstep/run/errors.py", "api/rest/openapi.py", "orchestrator/cluster/processes/node_supervisor.py"}


@pytest.mark.slow
def test_only_the_listed_files_inspect_code() -> None:
    files = (file for package in ("api", "keepstep", "orchestrator", "workers") for file in (ROOT / package).rglob("*.py"))
    readers = {str(file.relative_to(ROOT)) for file in files if READS.search(file.read_text())}
    assert readers == READ_A_JOB | SHOW_STACKS | READ_OUR_SOURCE
