"""Checkpoint listings when storage responds late or never."""

import asyncio
import threading
from pathlib import Path

import pytest

from keepstep.protocol.reasons import Reason
from tests.workers.make import GENERATION, NOW, STORAGE_30, group, spec
from workers.checkpoint.catalog import CheckpointRef
from workers.contract.agent_messages import CatalogEntry, CheckpointProblem, RestoreRejection
from workers.contract.messages import CheckpointRecord, Origin, Outcome, RunEnded
from workers.contract.protection import ProtectionState, Rollback
from workers.coordinator import checkpoint_listing as listings
from workers.coordinator.checkpoint_listing import CatalogReader, read_catalog
from workers.policy.model.group import Group
from workers.policy.model.states import Ended, Ending, Launching, Restoring, Training
from workers.storage.records import Fenced

LISTED_ENTRIES = (CatalogEntry("/c/30", 30),)
RESTORING = group(Restoring(NOW))


@pytest.mark.parametrize(
    ("meanwhile", "kept"),
    [
        pytest.param(RESTORING, True, id="still the same recovery"),
        pytest.param(group(Training(NOW + 9), generation=GENERATION + 1), False, id="a generation trains, from memory"),
        pytest.param(group(Restoring(NOW + 99), generation=GENERATION + 1), False, id="a later recovery has begun"),
        pytest.param(group(Restoring(NOW + 9)), False, id="the same recovery has asked again"),
    ],
)
@pytest.mark.parametrize("refused", [False, True])
def test_a_stale_listing_is_dropped(monkeypatch: pytest.MonkeyPatch, meanwhile: Group, kept: bool, refused: bool) -> None:
    now = [RESTORING]

    def read(*asked: object) -> tuple[tuple[CatalogEntry, ...], int]:
        now[0] = meanwhile
        if refused:
            raise Fenced("generation 4 leads")
        return LISTED_ENTRIES, 7

    monkeypatch.setattr(listings, "read_catalog", read)
    listing = CatalogReader(spec(), lambda: now[0])
    asyncio.run(listing.claim_and_read(NOW))
    assert listing.reading.entries == (LISTED_ENTRIES if kept and not refused else None)
    assert listing.reading.past_generation == (7 if kept and not refused else -1)
    assert (listing.reading.refusal is not None) is (kept and refused)


def test_the_listing_is_forgotten_once_ranks_run(tmp_path: Path) -> None:
    now = [RESTORING]
    listing = CatalogReader(spec(storage_url=str(tmp_path)), lambda: now[0])
    asyncio.run(listing.claim_and_read(NOW))
    assert listing.reading.entries == ()
    for state, found in ((Restoring(NOW, STORAGE_30), ()), (Restoring(NOW), ()), (Launching(NOW), None)):
        now[0] = RESTORING.enter(state)
        listing.follow_decision()
        assert listing.reading.entries == found


def test_unresponsive_storage_is_reported_and_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    monkeypatch.setattr(listings, "read_catalog", lambda *asked: released.wait(20))
    monkeypatch.setattr(listings, "READ_S", 0.05)
    listing = CatalogReader(spec(), lambda: RESTORING)
    asyncio.run(listing.claim_and_read(NOW))
    released.set()
    assert listing.reading.problem == "/storage/job-x did not respond within 0 s"


def ref(url: str, job_id: str, step: int, attempt: int, generation: int) -> CheckpointRef:
    record = CheckpointRecord(job_id, attempt, generation, step, url, 1, 1, 2, NOW, 0.1)
    return CheckpointRef(url, step, attempt, generation, None, True, record)


def test_a_retry_begins_with_what_another_job_has_left_until_it_has_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own, theirs = str(tmp_path / "job-x"), str(tmp_path / "job-p")
    Path(theirs).mkdir()
    name = "checkpoints/step-{:012d}.a{}.g{}"
    kept = {theirs: [ref(f"{theirs}/{name.format(*at)}", "job-p", *at) for at in ((20, 2, 5), (60, 1, 3), (40, 1, 3))]}
    monkeypatch.setattr(listings, "list_checkpoints", lambda url: kept.get(url, []))

    def found(step: int, attempt: int, generation: int, protection: ProtectionState | None = None) -> list[int]:
        origin = Origin("job-p", f"{theirs}/{name.format(step, attempt, generation)}", step)
        return [c.step for c in read_catalog(spec(storage_url=own, origin=origin), 0, protection)[0] if c.problem is None]

    assert found(20, 2, 5) == [20, 60, 40], "newest first, whatever the steps"
    assert found(60, 1, 3) == [60, 40]
    kept[own] = [ref(f"{own}/{name.format(61, 1, 0)}", "job-x", 61, 1, 0)]
    assert found(20, 2, 5) == [61]
    assert found(60, 1, 3, ProtectionState(rollbacks=(Rollback("replicas_differ", 1, 0, 60, 70),))) == [60, 40], "its own is abandoned"
    assert not any(Path(theirs).iterdir()), "nothing was written where the other job is"


def test_another_project_cannot_offer_a_later_step_than_the_chosen_one(monkeypatch: pytest.MonkeyPatch) -> None:
    places = ((20, 2, 5), (60, 1, 3), (10, 1, 3))
    refs = [ref("/job-p/checkpoints/step-{:012d}.a{}.g{}".format(*at), "job-p", *at) for at in places]
    monkeypatch.setattr(listings, "list_checkpoints", lambda url: refs)
    origin = Origin("job-p", refs[0].url, 20, is_of_other_project=True)
    assert [found.step for found in listings.read_origin(origin)] == [20, 10]


def test_what_another_job_has_written_is_not_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given = spec(storage_url=str(tmp_path))
    refs = [ref(f"/c/{step}", job, step, 1, 0) for step, job in ((30, "job-other"), (20, given.job_id))]
    monkeypatch.setattr(listings, "list_checkpoints", lambda url: refs)
    foreign, own = read_catalog(given, 0)[0]
    assert (own.step, own.problem) == (20, None)
    assert (foreign.step, foreign.problem) == (
        30,
        CheckpointProblem(RestoreRejection.DAMAGED, "it belongs to job job-other and was copied here. Remove it"),
    )


@pytest.mark.parametrize("outcome", list(Outcome))
def test_the_next_attempt_learns_of_a_final_outcome(tmp_path: Path, outcome: Outcome) -> None:
    first, second = (spec(storage_url=str(tmp_path), attempt=number) for number in (1, 2))
    over = group(Ended(NOW, Ending(outcome, Reason.INCOMPLETE, "so it was", ended_at=NOW)), given=first)
    asyncio.run(CatalogReader(first, lambda: over).store_outcome())
    listing = CatalogReader(second, lambda: RESTORING)
    asyncio.run(listing.claim_and_read(RESTORING.state.since))
    left = RunEnded(first.job_id, 1, GENERATION, outcome, Reason.INCOMPLETE, "so it was", NOW)
    assert listing.reading.run_ended == (left if outcome in (Outcome.SUCCEEDED, Outcome.FAILED) else None)
    other = CatalogReader(spec(storage_url=str(tmp_path), job_id="job-y"), lambda: RESTORING)
    asyncio.run(other.claim_and_read(RESTORING.state.since))
    assert (other.reading.run_ended, other.reading.refusal is not None) == (None, True)


def test_an_attempt_that_was_replaced_does_not_say_how_the_run_ended(tmp_path: Path) -> None:
    first, second = (spec(storage_url=str(tmp_path), attempt=number) for number in (1, 2))
    listing = CatalogReader(second, lambda: RESTORING)
    asyncio.run(listing.claim_and_read(RESTORING.state.since))
    over = group(Ended(NOW, Ending(Outcome.FAILED, Reason.INCOMPLETE, "", ended_at=NOW)), given=first)
    asyncio.run(CatalogReader(first, lambda: over).store_outcome())
    asyncio.run(listing.claim_and_read(RESTORING.state.since))
    assert (listing.reading.run_ended, listing.reading.entries) == (None, ())
