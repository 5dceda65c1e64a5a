"""Sweeps, and the commands for all jobs with a label, on a server with a simulated node."""

import json
import runpy
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from keepstep.client import ApiError, BadInput, Client
from keepstep.client.transport import HttpTransport
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.states import JobState
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import Running
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster
from workers.metrics.history import SegmentStore
from workers.metrics.segment import build_series

SWEEP_SPEC = {"name": "tune", "command": ["train", "900"], "sweep": {"parameters": {"X": [5, 6, 7, 8]}, "max_parallel": 2}}
LABEL = ("--label", "sweep=tune")


@pytest.fixture
def cluster() -> SimCluster:
    return SimCluster(SimClock(), Dice(1, faults=False), nodes=1)


def list_field(name: str) -> list[Any]:
    """Return a field of all jobs, oldest first."""
    return [job[name] for job in reversed(Client().list())]  # type: ignore[literal-required]


def end_job(server: Running, name: str, state: JobState = JobState.SUCCEEDED, **metrics: float) -> None:
    control = server.control
    ended = replace(control.services.jobs.job(name), state=state, metrics=metrics, attempt=1, ended_at=control.clock.now())
    control.store.save_update(JobUpdate(ended, None), control.lease.require())


def submit_two_and_stop(spec: dict[str, Any]) -> None:
    post = HttpTransport.post

    def post_until_third(transport: HttpTransport, path: str, body: Any, *arguments: Any, **options: Any) -> Any:
        if body.get("name") == "tune-2":
            raise KeyboardInterrupt
        return post(transport, path, body, *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HttpTransport, "post", post_until_third)
        with pytest.raises(KeyboardInterrupt):
            Client().submit_sweep(spec)


def test_a_file_becomes_labeled_jobs_with_one_upload(server: Running, tmp_path: Path) -> None:
    (folder := tmp_path / "code").mkdir()
    (folder / "train.py").touch()
    file = job_file(folder, **SWEEP_SPEC | {"command": "python train.py --x $X"})
    assert keepstep("submit", "-d", str(file), "--set", "sweep.parameters.X=[0.10, 2]").stdout.splitlines()[-1] == "sweep=tune"
    assert list_field("name") == ["tune-0", "tune-1"]
    assert [spec["command"][-1] for spec in list_field("spec")] == ["0.10", "2"]
    assert {spec["bundle"] for spec in list_field("spec")} == {path.stem for path in tmp_path.rglob("bundles/*.zip")}


def test_an_array_without_a_name_waits_for_its_parent(server: Running) -> None:
    parent = server.submit(name="prepare")["id"]
    done = keepstep("run", "-d", "--json", "--set", "working_dir=null", "--array", "3-4%1", "--after", "prepare", "true")
    first, second = (job["spec"] for job in json.loads(done.stdout)["items"])
    assert (first["name"], second["env"]) == ("true-0", {"KEEPSTEP_ARRAY_INDEX": "4"})
    assert second["max_parallel"] == {"label": "sweep", "jobs": 1}
    assert second["after"] == [{"job": parent, "state": "succeeded"}]


@pytest.mark.parametrize(("command", "value"), [(["train", "$Y" * 200], "b" * 1000), (["$Y"], "")])
def test_one_invalid_job_keeps_all_from_being_submitted(server: Running, command: list[str], value: str) -> None:
    with pytest.raises(ApiError, match=r"^command"):
        Client().submit_sweep({"name": "a", "command": command, "sweep": {"parameters": {"Y": ["train", value, "other"]}}})
    assert Client().list() == []


def test_a_second_call_completes_an_interrupted_submit(server: Running) -> None:
    submit_two_and_stop(SWEEP_SPEC)
    assert [job["id"] for job in Client().submit_sweep(SWEEP_SPEC)] == list_field("id")
    assert list_field("name") == ["tune-0", "tune-1", "tune-2", "tune-3"]


def test_a_changed_sweep_does_not_continue_an_interrupted_one(server: Running) -> None:
    submit_two_and_stop(SWEEP_SPEC)
    assert Client().submit_sweep(SWEEP_SPEC | {"env": {"A": "1"}})[0]["labels"]["sweep"] == "tune.2"


def test_a_plan_of_a_sweep_submits_nothing(server: Running) -> None:
    assert Client().plan(SWEEP_SPEC)["fits"]
    assert Client().list() == []


def test_only_max_parallel_jobs_start(server: Running) -> None:
    Client().submit_sweep(SWEEP_SPEC)
    for _ in range(3):
        server.control.reconciler.once()
    assert list_field("attempt") == [1, 1, 0, 0]
    assert list_field("reason")[2:] == ["WaitingForQuota"] * 2


def test_the_limit_needs_its_label(server: Running) -> None:
    with pytest.raises(ApiError, match=r"^max_parallel\.label"):
        Client().submit(server.spec(max_parallel={"label": "sweep", "jobs": 1}))


def test_a_cancel_by_label_starts_no_waiting_job_and_spares_others(server: Running) -> None:
    Client().submit_sweep(SWEEP_SPEC)
    server.control.reconciler.once()
    server.submit(command=["train", "900"], labels={"sweep": "other"})
    assert keepstep("cancel", *LABEL).stdout == "cancel requested for 4 jobs\n"
    for _ in range(3):
        server.control.reconciler.once()
    assert list_field("attempt") == [1, 1, 0, 0, 1]
    assert [state.startswith("CANCEL") for state in list_field("state")] == [True] * 4 + [False]


@pytest.mark.parametrize(("last", "code"), [(JobState.SUCCEEDED, 0), (JobState.FAILED, 1), (JobState.CANCELLED, 3), (None, 4)])
def test_the_worst_job_decides_the_exit_code_of_a_wait(server: Running, last: JobState | None, code: int) -> None:
    Client().submit_sweep(SWEEP_SPEC)
    for number in (0, 1, 3):
        end_job(server, f"tune-{number}")
    if last:
        end_job(server, "tune-2", last)
    assert keepstep("wait", *LABEL, "--timeout", "0").returncode == code


def test_a_delete_by_label_needs_all_jobs_to_have_ended(server: Running) -> None:
    Client().submit_sweep(SWEEP_SPEC)
    server.submit(name="other")
    for number in (1, 2, 3):
        end_job(server, f"tune-{number}")
    with pytest.raises(ApiError) as refusal:
        Client().delete_all(["sweep=tune"])
    assert (refusal.value.code, len(list_field("id"))) == ("job_not_final", 5)
    end_job(server, "tune-0")
    assert keepstep("job", "delete", *LABEL).stdout == "deleted 4 jobs\n"
    assert list_field("name") == ["other"]


@pytest.mark.parametrize("verb", ["wait", "cancel", "job delete"])
@pytest.mark.parametrize(
    ("arguments", "words"), [((), "either name the job"), (("a", *LABEL), "either name the job"), (LABEL, "no job has sweep=tune")]
)
def test_a_command_needs_either_a_job_or_a_label_that_jobs_have(server: Running, verb: str, arguments: tuple[str, ...], words: str) -> None:
    done = keepstep(*verb.split(), *arguments)
    assert done.returncode == 2
    assert words in done.stderr


@pytest.mark.parametrize(("option", "order"), [("--minimize", "1032"), ("--maximize", "0132")])
def test_the_ranking_puts_failed_and_diverged_jobs_last(server: Running, option: str, order: str) -> None:
    Client().submit_sweep(SWEEP_SPEC)
    end_job(server, "tune-0", score=2.0)
    end_job(server, "tune-1", score=1.0)
    end_job(server, "tune-2", score=1.5, loss=float("nan"))
    end_job(server, "tune-3", JobState.FAILED, score=0.0)
    header, *rows = keepstep("ls", *LABEL, option, "score").stdout.splitlines()
    assert header.split() == ["ID", "NAME", "X", "score", "STEP", "STATE"]
    assert "".join(row.split()[1][-1] for row in rows) == order


def test_the_ranking_guesses_no_direction_for_a_score(server: Running) -> None:
    with pytest.raises(BadInput, match=r"^maximize: is required"):
        Client().rank([], "dice")


def test_the_ranking_finds_a_metric_that_the_last_step_lacks(server: Running) -> None:
    job = server.submit(name="a")
    steps = np.array([5.0, 10.0])
    SegmentStore(job["folder"]).write(1, 0, 1, {"val": build_series(steps, steps, 5 / steps)})
    end_job(server, "a", loss=3.0)
    assert Client().rank(Client().list(), "val", maximize=False)[0].score == 0.5


@pytest.mark.parametrize(("field", "remedy"), [("sweep", "keepstep submit"), ("study", "keepstep study")])
def test_the_server_refuses_a_set_of_jobs_with_the_remedy(server: Running, field: str, remedy: str) -> None:
    (problem,) = server.http.post("/api/v1/jobs", json=server.spec(**{field: {}})).json()["errors"]
    assert problem["field"] == field
    assert "was removed in 0.4" in problem["message"]
    assert remedy in problem["message"]


@pytest.mark.slow
def test_the_example_with_optuna_cancels_jobs_that_fall_behind(
    server: Running, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    losses = {"0": 2.0, "1": 3.0, "2": 1.0}  # by the trial's number

    def train(seconds: float) -> None:
        """Give the newest job its curve. End it if the example has already seen that."""
        (job,) = Client().list(limit=1)
        if Client().metrics(job["id"]):
            end_job(server, job["name"])
            return
        steps = np.arange(1.0, 11)
        SegmentStore(job["folder"]).write(1, 0, 1, {"loss": build_series(steps, steps, np.full(10, losses[job["name"][-1]]))})

    main = runpy.run_path(str(Path(__file__).parents[3] / "examples/char_lm/halving.py"))["main"]
    monkeypatch.setitem(main.__globals__, "time", SimpleNamespace(sleep=train))
    monkeypatch.setattr(sys, "argv", ["halving.py", "--trials", "3", "--parallel", "1", "--first-rung", "5"])
    main()
    server.control.reconciler.once()
    assert list_field("state") == ["SUCCEEDED", "CANCELLED", "SUCCEEDED"]
    assert f"The best job is {list_field('id')[2]}" in capsys.readouterr().out
