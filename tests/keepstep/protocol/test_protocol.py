"""What one side writes, the other reads. An agent and a launcher of different versions refuse to work together, and say why."""

import asyncio
import socket
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from keepstep.launcher.launcher import launcher_arguments
from keepstep.protocol import VERSION, describe_version_mismatch
from keepstep.protocol.messages import MESSAGE_BYTES, LauncherOrder, Ready, StartRank, decode_message, encode_message
from keepstep.protocol.notes import leave_note, read_notes
from keepstep.protocol.rank_config import BadEnvironment, RankConfig, RankPosition, RestoreConfig, TrialConfig, read_environment
from keepstep.protocol.reasons import EventReason
from tests.workers.local_ranks import LocalRanks
from workers.preparation.runtime import NODE_RUNTIME
from workers.system.processes import clean_up_group


def test_a_message_survives_the_trip_and_hides_its_secrets() -> None:
    order = StartRank(1, 2, {"KEY": "hunter2 \udcff"}, ["KEY"])
    assert decode_message(encode_message(order), LauncherOrder) == order
    assert "hunter2" not in repr(order)


def test_every_field_of_a_rank_config_survives_the_trip() -> None:
    config = RankConfig(
        RankPosition(3, 4, 1, 2, 7), "tensorflow", "mirrored", 2, Path("/shm"), 100, 5, RestoreConfig(40, "storage", "staged-40", 8),
        "secret", TrialConfig(9, 1, fp32=True), 6, role="ps", unprotected=True,
    )  # fmt: skip
    read = read_environment(config.variables())
    assert replace(read, trial=replace(read.trial, pauses=tuple(read.trial.pauses))) == config  # JSON has no tuples


def test_a_launcher_refuses_the_config_of_another_version(tmp_path: Path) -> None:
    (tmp_path / "config").write_text(f'[{VERSION + 1}, "NewKindOfConfig", {{}}]')
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with ours, theirs:
        ours.shutdown(socket.SHUT_WR)
        assert (
            subprocess.call(NODE_RUNTIME.command(*launcher_arguments(theirs.fileno(), tmp_path / "config")), pass_fds=[theirs.fileno()])
            == 1
        )
        assert decode_message(ours.recv(MESSAGE_BYTES), Ready).problem == describe_version_mismatch(agent=VERSION + 1, job=VERSION)


def test_a_launcher_of_another_version_fails_the_start(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import keepstep.protocol\nkeepstep.protocol.VERSION = 999")

    async def start() -> str | None:
        node = LocalRanks(tmp_path, "", 1, env={"PYTHONPATH": str(tmp_path)})
        try:
            node.launcher.start(NODE_RUNTIME, node.work)
            await node.until(lambda: node.launcher.problem or node.launcher.ready)
            assert not node.launcher.ready
            return node.launcher.problem
        finally:
            node.close()
            clean_up_group(node.context.spec.key)

    assert asyncio.run(start()) == (
        f"KeepStep on the node speaks protocol version {VERSION}, but KeepStep in the job's Python speaks version 999, "
        "so no rank can start. Install the same version of keepstep in both"
    )


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        ({"RANK": "x"}, "RANK is 'x', but must be a whole number"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "RANK is 2, but must be below WORLD_SIZE, which is 2"),
        ({"KEEPSTEP_SHM": "/dev/shm/x", "KEEPSTEP_EVERY_STEPS": "-1"}, "KEEPSTEP_EVERY_STEPS is '-1'"),
        ({"KEEPSTEP_RESTORE": "{}"}, "KEEPSTEP_RESTORE is '{}'"),
    ],
)
def test_bad_environment_is_named(variables: dict[str, str], words: str) -> None:
    with pytest.raises(BadEnvironment) as refused:
        read_environment(variables)
    assert words in str(refused.value)


def test_torchruns_variables_place_a_rank_without_keepstep() -> None:
    found = read_environment({"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"})
    assert (found.position.rank, found.position.world_size, found.position.local_rank, found.shm) == (3, 4, 1, None)


def test_only_the_first_note_with_a_key_counts(shm: Path) -> None:
    for rank, key, text in ((1, "2", "first"), (0, "2", "second"), (0, "a name / with ünusual letters", "third")):
        leave_note(shm, rank, EventReason.SNAPSHOTS_DEGRADED, key, text)
    assert sorted(read_notes(shm, frozenset()).values()) == [(0, "SnapshotsDegraded", "third"), (1, "SnapshotsDegraded", "first")]
    assert len(list(shm.iterdir())) == 2
