"""``$NAME`` in a job's ``env``."""

import json
import os
import subprocess
from pathlib import Path

import pytest

from keepstep.cli import spec_overrides
from keepstep.common.env_expansion import MAX_INSERTED, VariableExpansion
from keepstep.protocol.reasons import EventReason
from tests.workers.local_agents import SCRIPT, led, local_spec
from workers.contract.orders import ExecOrder
from workers.contract.secrets import Secrets

NODE = {"A": "a b", "EMPTY": "", "PRICE": "$A"}
RECORD = """
import json, os, helper
json.dump([helper.NAME, dict(os.environ)], open(f"seen-{os.environ['KEEPSTEP_RANK']}.json", "w"))
"""


@pytest.mark.parametrize("text", ["$A/${A}x$Ax", "5$ $", "$PRICE", "${EMPTY:-$A}${A:-x}", "x${A:+:${A}}${NONE:+:$NONE}", "{$A}"])
def test_a_value_expands_as_in_a_shell(text: str) -> None:
    assert VariableExpansion({"X": text}, NODE).values["X"] == subprocess.check_output(
        ["/bin/sh", "-c", f'printf %s "{text}"'], env=NODE, text=True
    )


@pytest.mark.parametrize(
    ("env", "value", "problems"),
    [
        ({"X": "$$A $$$A $(id) ${a.b} $1"}, "$A $a b $(id) ${a.b} $1", []),
        ({"X": "runs/$LR", "LR": "0.1"}, "runs/0.1", []),
        ({"X": "$A", "A": "new:$X"}, "a b", []),
        ({"X": "src:$X"}, "src:", []),
        ({"X": "pa$sword"}, "pa", ["X"]),
    ],
)
def test_escapes_other_variables_and_unset_ones(env: dict[str, str], value: str, problems: list[str]) -> None:
    expansion = VariableExpansion(env, NODE)
    assert (expansion.values["X"], list(expansion.problems)) == (value, problems)


def test_variables_that_repeat_each_other_stay_small() -> None:
    expansion = VariableExpansion({f"V{n + 1}": f"$V{n}$V{n}" for n in range(24)}, {"V0": "x"})
    assert sum(map(len, expansion.values.values())) < 2 * MAX_INSERTED
    assert "at most 128 KiB" in expansion.problems["V17"]


def test_a_value_from_the_users_shell_is_not_expanded_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRICE", "$A")
    assert spec_overrides.parse_changes(["env.PRICE", "secrets.PRICE"]) == {"env.PRICE": "$$A", "secrets.PRICE": "$A"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("per_rank", [False, True])
async def test_ranks_and_commands_get_the_expanded_values(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, per_rank: bool) -> None:
    monkeypatch.setenv("RAY_HIDDEN", "of the agent")
    monkeypatch.setenv("LIBRARIES", str(tmp_path))
    for name in ("lib", "lib0", "lib1"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "helper.py").write_text(f"NAME = {name!r}")
    env = {"PATH": "$PWD/bin:$PATH", "PYTHONPATH": "$LIBRARIES/lib:$PYTHONPATH", "HIDDEN": "$RAY_HIDDEN$KEEPSTEP_SHM"}
    if per_rank:
        env |= {"PYTHONPATH": "$LIBRARIES/lib$RANK:$PYTHONPATH", "HEADER": "Bearer $KEY"}
    async with led(local_spec(tmp_path, processes_per_node=2, env=env), RECORD + SCRIPT, Secrets({"KEY": "hunter2$PATH"})) as group:
        await group.launch()
        await group.until(lambda: group.agents[0].ranks.all_training, checkpointing=False)
        agent = group.agents[0]
        agent.parts.execs.open(ExecOrder("token", 1, ("sh", "-c", "echo ${PATH%%:*} $HEADER"), None))
        pieces = [await agent.read_exec("token", 0)]
        while pieces[-1].exit_code is None:
            pieces.append(await agent.read_exec("token", len(pieces)))
        assert b"".join(piece.stdout for piece in pieces).decode() == f"{tmp_path}/work/bin{' Bearer ***' * per_rank}\n"
        assert "hunter2" not in str(agent.parts.launcher.variables)
        reasons = [reason for _, reason, text in agent.context.notes if text.startswith("env.")]
        assert reasons == [EventReason.MISCONFIGURED, *[EventReason.COLD_START] * per_rank]
    library, seen = json.loads((tmp_path / "work/seen-1.json").read_text())
    assert (library, seen.get("HEADER")) == (("lib1", "Bearer hunter2$PATH") if per_rank else ("lib", None))
    assert (seen["KEY"], seen["HIDDEN"]) == ("hunter2$PATH", "")
    assert seen["PATH"].endswith(os.environ["PATH"])
