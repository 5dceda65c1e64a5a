"""The programs that a preparation runs."""

import select
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from keepstep.system.process_tree import read_process_state
from tests.workers.preparation.nodes import Node, job
from workers.preparation import context


def has_ended(pid_file: Path) -> bool:
    pid = pid_file.read_text() if pid_file.exists() else ""
    return bool(pid) and read_process_state(int(pid)) == "Z"


def test_output_is_kept_if_a_program_ends_right_after_a_silent_wait(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def select_and_then_lose_the_cpu(*_: object) -> tuple[list[int], list[int], list[int]]:
        monkeypatch.setattr(context, "select", select)
        (tmp_path / "go").touch()
        while not has_ended(tmp_path / "pid"):
            time.sleep(0.01)
        return [], [], []

    monkeypatch.setattr(context, "select", SimpleNamespace(select=select_and_then_lose_the_cpu))
    node = Node(tmp_path)
    preparation = node.preparation(job(tmp_path))
    script = "until [ -e go ]; do sleep 0.01; done; echo answer; echo $$ > pid"
    assert preparation.run(["sh", "-c", script], tmp_path, node.env) == (0, "answer\n")
