"""Secret values never leak, however the output is chunked. All other output passes without delay."""

import asyncio
import base64
import json
import os
import pickle
import zipfile
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keepstep.common.secrets import SecretMask, StreamMasker
from keepstep.protocol.peer_address import PeerAddress
from keepstep.protocol.reasons import EventReason
from keepstep.protocol.report import ErrorReport
from keepstep.snapshot.slots import StoredSnapshot
from orchestrator.jobs.spec.job_spec import MAX_SECRETS_BYTES
from tests.workers.local_agents import led, local_spec
from tests.workers.local_ranks import ranked
from tests.workers.make import spec
from workers.contract.agent_messages import AgentStatus, CheckpointProblem, FetchStatus, ProcessStack, RankStacks, RestoreRejection
from workers.contract.messages import RankReport, RankState
from workers.contract.secrets import Secrets
from workers.logs.capture import LogPump
from workers.policy.model.actions import StageCheckpoint

SECRET = "tok_4f9a\\7c\n"
values = st.lists(st.text("abc", min_size=1, max_size=9), min_size=1, max_size=3)
chunks = st.lists(st.one_of(st.binary(max_size=12), st.text("abc", max_size=12).map(str.encode)), max_size=12)


def streamed(mask: SecretMask, parts: list[bytes]) -> bytes:
    stream = StreamMasker(mask)
    return b"".join([*map(stream.feed, parts), stream.end()])


@pytest.mark.slow
@given(values, chunks, st.data())
def test_no_secret_passes_at_any_chunk_boundary(hidden: list[str], parts: list[bytes], data: st.DataObject) -> None:
    parts = [piece for part in parts for piece in (part, data.draw(st.sampled_from(hidden)).encode())]
    whole = b"".join(parts)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(whole)), max_size=20)))
    cut = [whole[a:b] for a, b in zip([0, *cuts], [*cuts, len(whole)], strict=True)]
    out = streamed(SecretMask(hidden), cut)
    assert not [value for value in hidden if len(value) >= 6 and value.encode() in out]


@pytest.mark.slow
@given(chunks)
def test_output_without_a_secret_passes_unchanged(parts: list[bytes]) -> None:
    whole = b"".join(parts)
    assert streamed(SecretMask(["zebra-crossing"]), parts) == whole


def test_only_the_possible_start_of_a_secret_is_held_back() -> None:
    stream = StreamMasker(SecretMask(["password123"]))
    assert stream.feed(b"no line end, pass") == b"no line end, "
    assert stream.feed(b"word: ") == b"password: "
    assert stream.feed(b"password12") == b""
    assert stream.feed(b"3 x") == b"*** x"
    assert stream.feed(b"password") == b""
    assert stream.end() == b"***"


@pytest.mark.parametrize(
    "text",
    [SECRET, repr(SECRET), ascii(SECRET), json.dumps({"k": SECRET}), quote(SECRET, safe=""), base64.b64encode(SECRET.encode()).decode()],
)
def test_common_encodings_of_a_secret_are_masked_too(text: str) -> None:
    masked = SecretMask([SECRET]).text(f"<{text}>")
    assert "***" in masked
    assert "4f9a" not in masked


def test_each_line_of_a_multiline_key_is_masked() -> None:
    assert SecretMask(["-----BEGIN KEY-----\nMIIEabcdef\nxyz\n"]).text("  MIIEabcdef\nxyz") == "  ***\nxyz"


@pytest.mark.parametrize("shown", ["hunter2%40home", "hunter2@home", "postgresql://me:hunter2%40home@db/x"])
def test_the_password_of_a_secret_url_is_masked_on_its_own(shown: str) -> None:
    assert SecretMask(["postgresql://me:hunter2%40home@db/x"]).text(f"({shown})") == "(***)"
    assert SecretMask(["http://[::1"]).text("http://[::1") == "***", "no URL, hidden as a whole"


def status_with(text: str) -> AgentStatus:
    """Return a status with ``text`` in every field for people, and the secret in every name that code compares."""
    name = f"a/{SECRET}/b"
    error = ErrorReport(name, text, text, name)
    report = RankReport(0, 0, name, 0, 0, None, RankState.RUNNING, drill=name, error=error, nonfinite=((text, 4),), tail=text)
    report = replace(report, oom_killed=text, disk_full=text)
    stacks = RankStacks(0, ProcessStack(1, "S", (name,), name), (ProcessStack(2, None, (), None),), text)
    return AgentStatus(
        index=0,
        version=1,
        ready=True,
        generation=0,
        stopped=False,
        pinned={0: 5},
        incarnation=name,
        peer_address=PeerAddress(name, 1, name),
        problem=text,
        ranks=(report,),
        own_snapshots=(StoredSnapshot(0, 5, 0, 0, False, False, True, text),),
        staged={name: CheckpointProblem(RestoreRejection.DAMAGED, text), "other": None},
        metrics={text: 0.5},
        missing_files=(name,),
        stacks=(stacks,),
        notes=((0, EventReason.NOTICE, text),),
        fetch=FetchStatus(problem=text),
    )


def test_an_agent_status_has_its_texts_masked_but_not_its_names() -> None:
    assert SecretMask([SECRET]).message(status_with(f"it is {SECRET}!")) == status_with("it is ***!")
    status = status_with(SECRET)
    assert SecretMask([]).message(status) is status


async def test_a_path_that_contains_a_secret_is_still_found(tmp_path: Path) -> None:
    url, file = f"{tmp_path}/postgres/checkpoints/step-5", "out/postgres.pt"
    given = local_spec(tmp_path / "postgres", files=(file,))
    async with led(given, "print('to postgres')", Secrets({"DB_USER": "postgres"})) as group:
        await group.launch()
        await group.until(lambda: group.agents[0].status().missing_files is not None, checkpointing=False)
        status = await group.agents[0].apply(1, StageCheckpoint(url))
    assert (list(status.staged), status.missing_files, status.ranks[0].tail) == ([url], (file,), "to ***")


def test_secrets_survive_pickling_and_are_not_seen_in_it() -> None:
    kept = Secrets({"TOKEN": "hunter2-é"})
    pickled = pickle.dumps(kept)
    assert b"hunter2" not in pickled
    assert b"hunter2" not in repr((kept, spec())).encode()
    assert pickle.loads(pickled).values == kept.values


def test_logs_and_tail_hide_a_value_that_comes_in_pieces(tmp_path: Path) -> None:
    pump = LogPump(lambda rank, text: None, SecretMask(["hunter2-hunter2"]))
    end = pump.open(0, tmp_path / "rank-0.log")
    for piece in (b"the password is hunter2", b"-hunter2\nand ends with hunter2-h"):
        os.write(end, piece)
        tail = pump.drain(0)
    assert tail == "the password is ***\nand ends with ***"
    os.close(end)
    pump.close(0)
    assert pump.settle(20)
    assert (tmp_path / "rank-0.log").read_text() == tail


SCRIPT = """
import os
print(len(os.environ["LARGEST"]), os.environ["TOKEN"], os.environ["RANK_"], flush=True)
raise ValueError("x" * 4090 + os.environ["TOKEN"])
"""


LARGEST = "\x01" * (MAX_SECRETS_BYTES - 100)  # spelled with six bytes each on the way to the rank


async def _run(tmp_path: Path) -> tuple[RankReport, str, str]:
    async with ranked(tmp_path, SCRIPT, secrets=Secrets({"TOKEN": "hunter2-hunter2", "RANK_": "s", "LARGEST": LARGEST})) as one:
        (report,) = await one.all_ended()
        one.close()
        one.ranks.settle()
        return report, one.log(0), (one.shm / "error-0.json").read_text()


@pytest.mark.slow
def test_a_rank_gets_its_secrets_and_leaks_none(tmp_path: Path) -> None:
    report, log, left = asyncio.run(_run(tmp_path))
    assert log.startswith(f"{len(LARGEST)} *** s\n")
    assert report.error is not None
    assert report.error.message == "x" * 4090 + "***"
    assert "hunter2" not in repr(report) + log + left


async def test_env_values_that_look_like_secrets_are_masked_too(tmp_path: Path) -> None:
    env = {"HF_TOKEN": "hf_hunter2hunter2hunter2", "PAD_TOKEN": "<padding>", "LARGEST": "", "RANK_": "s", "TOKEN": "short"}
    async with ranked(tmp_path, SCRIPT.replace('"TOKEN"', '"HF_TOKEN"'), env=env) as one:
        (report,) = await one.all_ended()
        reported, log = repr(report), one.log(0)
    assert log.startswith("0 *** s\n")
    assert "hunter2" not in reported + log


@pytest.mark.slow
async def test_the_secrets_of_an_env_file_are_masked_and_its_settings_are_not(tmp_path: Path) -> None:
    with zipfile.ZipFile(bundle := tmp_path / "code.zip", "w") as packed:
        packed.writestr("conf/.env", "\ufeffexport DB_PASS='swordfish'\r\n# DB_PASS=old-swordfish\r\nMODEL=bert-base-uncased\r\n")
    script = "print('swordfish old-swordfish bert-base-uncased', flush=True); raise ValueError('swordfish')"
    async with led(local_spec(tmp_path, bundle_url=str(bundle)), script) as group:
        await group.launch()
        ranks = group.agents[0].ranks
        await group.until(lambda: not ranks.living, checkpointing=False)
        await asyncio.to_thread(ranks.settle)
    log = (tmp_path / "logs/a1/g0/rank-0.log").read_text()
    assert log.startswith("*** *** bert-base-uncased\n")
    assert "swordfish" not in log
