"""The section ``sweep``, and the jobs that follow from it."""

from typing import Any

import pytest

from keepstep.client import BadInput
from keepstep.client.submission.sweeps import expand_sweep, parse_sweep

TWO_JOB_SWEEP = {"parameters": {"X": [1, 2]}}


def job_envs(**sweep: Any) -> list[dict[str, str]]:
    return [spec["env"] for spec in expand_sweep({"command": "train", "sweep": sweep})]


def test_a_grid_has_every_combination() -> None:
    found = job_envs(parameters={"A": [1e-4, True], "B": {"range": [3, 4]}})
    assert [" ".join(each.values()) for each in found] == ["0.0001 3", "0.0001 4", "true 3", "true 4"]


def test_random_values_follow_from_the_seed_and_never_change() -> None:
    parameters = {"LR": {"log_uniform": ["1e-5", 1e-1]}, "B": [32, 64]}
    found = job_envs(parameters=parameters, count=400)
    assert found[:2] == job_envs(parameters=parameters, count=2) != job_envs(parameters=parameters, count=2, seed=1)
    assert 160 < sum(float(each["LR"]) < 1e-3 for each in found) < 240
    assert found[0] == {"LR": "5.3756e-05", "B": "32"}  # as in 0.3


def test_a_sample_of_a_grid_has_no_job_twice() -> None:
    assert len({tuple(each.values()) for each in job_envs(parameters={"A": {"range": [1, 5]}, "B": [1, 2]}, count=9)}) == 9


def test_the_jobs_divide_the_cost_limit() -> None:
    assert [spec["max_cost"] for spec in expand_sweep({"max_cost": 5, "sweep": TWO_JOB_SWEEP})] == [2.5, 2.5]


def test_a_dollar_sign_in_a_value_stays_literal() -> None:
    assert job_envs(parameters={"A": ["$HOME"]}) == [{"A": "$$HOME"}]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python t.py --lr $A --b=${A}", "python t.py --lr 0.1 --b=0.1"),
        (["t", "$B", "$AB", 3], ["t", "x; y", "$AB", 3]),
        (["sh", "-c", "echo $A $B"], ["sh", "-c", "echo 0.1 $B"]),
        *((text, text) for text in ("t $B", "t '$A' $A", "t $A | cat", 't "$A')),
    ],
)
def test_values_fill_the_command_where_no_shell_expands_them(command: Any, expected: Any) -> None:
    (spec,) = expand_sweep({"command": command, "sweep": {"parameters": {"A": [0.1], "B": ["x; y"]}}})
    assert spec["command"] == expected


@pytest.mark.parametrize(
    ("sweep", "field", "words"),
    [
        ([], "sweep", "must be a mapping"),
        ({}, "sweep.parameters", "1 to 32 variables"),
        ({"parameters": {"X": {"uniform": [0, 1]}}}, "sweep.count", "is required with uniform"),
        ({"parameters": {"X": {"log_uniform": [0, 1]}}}, "sweep.parameters.X", "above 0"),
        ({"parameters": {"X": {"uniform": [2, "nan"]}}}, "sweep.parameters.X", "the lower one first"),
        ({"parameters": {"X": {"range": [0, 1.5]}}}, "sweep.parameters.X", "whole numbers"),
        ({"parameters": {"X": 3}}, "sweep.parameters.X", "must be a list of values"),
        ({"parameters": {"X": []}}, "sweep.parameters.X", "at least one value"),
        ({"parameters": {"X": {"range": [0, 1e15]}}}, "sweep.parameters", "more than 10000 combinations"),
        (TWO_JOB_SWEEP | {"count": 3}, "sweep.count", "more than the 2 combinations"),
        (TWO_JOB_SWEEP | {"count": 0}, "sweep.count", "from 1 to 10000"),
        (TWO_JOB_SWEEP | {"max_parallel": "2.5"}, "sweep.max_parallel", "from 1 to 10000"),
        (TWO_JOB_SWEEP | {"parallel": 2}, "sweep.parallel", "unknown field"),
        (TWO_JOB_SWEEP | {"halving": {"min_steps": 1}}, "sweep.halving", "Optuna"),
        (TWO_JOB_SWEEP | {"metric": "loss"}, "sweep.metric", "{name, goal}"),
        (TWO_JOB_SWEEP | {"metric": {"name": "val_acc"}}, "sweep.metric.goal", "use maximize"),
        (TWO_JOB_SWEEP | {"metric": {"name": "loss", "goal": "min"}}, "sweep.metric.goal", "minimize or maximize"),
    ],
)
def test_a_bad_section_names_its_field(sweep: Any, field: str, words: str) -> None:
    with pytest.raises(BadInput) as raised:
        expand_sweep({"sweep": sweep})
    (problem,) = raised.value.problem["errors"]
    assert problem["field"] == field
    assert words in problem["message"]


def test_empty_values_and_several_words_need_no_shell() -> None:
    specs = expand_sweep({"command": "python a.py $FLAG", "sweep": {"parameters": {"FLAG": ["", "--amp --lr=1"]}}})
    assert [spec["command"] for spec in specs] == ["python a.py ", "python a.py --amp --lr=1"]


def test_a_shell_for_only_some_jobs_is_refused() -> None:
    with pytest.raises(BadInput, match=r"^command: needs a shell"):
        expand_sweep({"command": "torchrun a.py $FLAG", "sweep": {"parameters": {"FLAG": ["-a", "--data *"]}}})


@pytest.mark.parametrize("name", ["dice", "val_top1", "pass@1", "perplexity", "gloss_accuracy", "neg_log_loss", "loss_scale"])
def test_a_metric_that_is_not_a_loss_needs_its_goal(name: str) -> None:
    with pytest.raises(BadInput, match=r"^sweep\.metric\.goal: is required"):
        parse_sweep(TWO_JOB_SWEEP | {"metric": {"name": name}})


@pytest.mark.parametrize("name", ["loss", "eval/loss", "Loss/train", "valLoss", "val_loss_epoch"])
def test_a_loss_is_minimized(name: str) -> None:
    assert parse_sweep(TWO_JOB_SWEEP | {"metric": {"name": name}}).objective == (name, "minimize")


def test_a_sweep_whose_jobs_would_share_their_checkpoints_is_refused_as_a_whole() -> None:
    job = {"command": "python train.py", "sweep": {"parameters": {"LR": [1, 2]}}}
    assert len(expand_sweep(job | {"restart": {"resume": {"when": "out/*"}}})) == 2
    with pytest.raises(BadInput, match="each other's checkpoints"):
        expand_sweep(job | {"restart": {"resume": {"when": "/shared/out/*"}}})
