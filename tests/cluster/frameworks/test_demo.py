"""The demo proves exactness only if it fails when the proof does."""

import re
import subprocess
from dataclasses import replace
from itertools import takewhile
from pathlib import Path

import httpx
import pytest

from api.cli.demo import DemoError, DemoResult, require_equal
from tests.cluster.conftest import KEEPSTEP
from tests.users import lay_traps

pytestmark = pytest.mark.slow

INCIDENT = {
    "drill": None,
    "recovery_seconds": 0.2,
    "message": "rank 1 was killed by SIGKILL",
    "verification": "exact",
    "verification_detail": "Step 3",
}
GPU_FAULT = INCIDENT | {"drill": "gpu"}
INTERRUPTED = DemoResult("ab" * 32, "To be", 0, [INCIDENT, GPU_FAULT])
UNINTERRUPTED = replace(INTERRUPTED, incidents=[])


def test_equal_weights_pass() -> None:
    require_equal(INTERRUPTED, UNINTERRUPTED)


@pytest.mark.parametrize(
    ("interrupted", "uninterrupted", "words"),
    [
        (INTERRUPTED, replace(UNINTERRUPTED, weights="ac" * 32), "the weights differ"),
        (INTERRUPTED, replace(UNINTERRUPTED, weights=None), "without printing the hash"),
        (replace(INTERRUPTED, weights=None), replace(UNINTERRUPTED, weights=None), "without printing the hash"),
        (replace(INTERRUPTED, incidents=[]), UNINTERRUPTED, "no recovered incident"),
        (replace(INTERRUPTED, incidents=[INCIDENT | {"recovery_seconds": None}]), UNINTERRUPTED, "no recovered incident"),
        (replace(INTERRUPTED, incidents=[INCIDENT, GPU_FAULT | {"verification": "differs"}]), UNINTERRUPTED, "the resume differs: Step 3"),
        (INTERRUPTED, replace(UNINTERRUPTED, incidents=[INCIDENT]), "without faults failed too"),
        (replace(INTERRUPTED, incidents=[INCIDENT]), UNINTERRUPTED, "not recovered from a GPU fault"),
    ],
)
def test_the_demo_fails_unless_it_proves_an_exact_recovery(interrupted: DemoResult, uninterrupted: DemoResult, words: str) -> None:
    with pytest.raises(DemoError, match=words):
        require_equal(interrupted, uninterrupted)


@pytest.mark.cluster
def test_the_demo_recovers_twice_and_ends_with_equal_weights(tmp_path: Path) -> None:
    command = [KEEPSTEP, "demo", "--wait", "--steps", "90"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=lay_traps(tmp_path), text=True, **pipes) as demo:
        try:
            shown = "".join(takewhile(lambda line: "Press Enter" not in line, demo.stdout))
            assert shown.count("recovered in") == 2, shown
            assert "XID 79" in shown, shown
            assert "verification: exact" in shown, shown
            token = Path(re.findall(r"\S+/token", shown)[0])
            assert token.exists()
            assert "interrupted" in httpx.get(re.findall(r"http://\S+", shown)[-1], follow_redirects=True, trust_env=False, timeout=30).text
        finally:
            rest, _ = demo.communicate("\n")
    assert demo.returncode == 0, shown + rest
    before, after = map(int, re.findall(r"(\d+)% (?:before|after)", shown))
    assert before < 20
    assert after > 70
    assert not token.parent.exists()
    hashes = re.findall(r"(?:interrupted|uninterrupted) +([0-9a-f]{64})", shown)
    assert len(hashes) == 2
    assert hashes[0] == hashes[1]
