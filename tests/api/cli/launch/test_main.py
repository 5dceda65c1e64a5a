"""The exit code, which the other nodes get too."""

import sys

import pytest

from api.cli.launch import __main__ as program
from keepstep.client.errors import BadInput
from orchestrator.errors import Unavailable


@pytest.mark.parametrize(("error", "code"), [(BadInput("no"), 2), (Unavailable("ray has ended"), 75), (KeyError("unexpected"), 1)])
def test_any_error_of_the_first_node_ends_the_others(project, monkeypatch, error, code):
    def fail(*arguments):
        raise error

    dismissed = []
    for name in ("block_stop_signals", "_drop_foreign_variables", "remove_dead_nodes"):
        monkeypatch.setattr(program, name, lambda: None)
    monkeypatch.setattr(program, "lead_launch", fail)
    monkeypatch.setattr(program.Peers, "dismiss", lambda peers, code: dismissed.append(code))
    monkeypatch.setattr(sys, "argv", ["launch", "train.py"])
    assert [program.main()] == dismissed == [code]
