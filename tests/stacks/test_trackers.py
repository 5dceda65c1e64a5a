"""A job is one run in the real clients of W&B (offline) and MLflow (with a folder as its store)."""

from pathlib import Path

import pytest
import wandb
from mlflow import MlflowClient

from tests.keepstep.warm import WarmLauncher


@pytest.fixture
def job_env(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    store = {"MLFLOW_TRACKING_URI": f"file:{tmp_path}/store", "MLFLOW_ALLOW_FILE_STORE": "true", "MLFLOW_DISABLE_TELEMETRY": "true"}
    for name, value in store.items():
        monkeypatch.setenv(name, value)
    MlflowClient().search_experiments()  # creates the store
    offline = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HOME": str(tmp_path)}
    return store | offline | {"CWD": str(tmp_path), "KEEPSTEP_JOB_ID": "job-1", "TORCHELASTIC_RUN_ID": "job-1"}


@pytest.mark.parametrize(("library", "changed"), [("plain", "process"), ("transformers", "run_name"), ("lightning", "process")])
def test_a_restart_continues_the_run(
    warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, job_env: dict[str, str], library: str, changed: str
) -> None:
    warm_trainers.run(shm, 1, f"train_tracked.py {library} kill:3", [-9], **job_env)
    warm_trainers.run(shm, 1, f"train_tracked.py {library}", [0], {"step": 3, "source": "memory", "staged": None}, **job_env)

    first, second = (path.name for path in tmp_path.glob("wandb/offline-run-*/*.wandb"))
    assert first == second

    (run,) = MlflowClient().search_runs(["0"])
    assert run.info.status == "FINISHED"
    assert run.data.tags[f"keepstep.changed.{changed}"] != run.data.params[changed]
    assert len({value.step for value in MlflowClient().get_metric_history(run.info.run_id, "loss")}) == 6


@pytest.mark.parametrize(
    ("args", "patches"),
    [
        ("plain broken", "wandb.run mlflow.run"),
        ("plain broken_config", "wandb.config"),
    ],
)
def test_training_goes_on_if_a_patch_breaks(
    warm_trainers: WarmLauncher, shm: Path, job_env: dict[str, str], args: str, patches: str
) -> None:
    warm_trainers.run(shm, 1, f"train_tracked.py {args}", [0], KEEPSTEP_ATTEMPT="2", **job_env)
    assert [name for name in patches.split() if f"{name} failed" not in warm_trainers.text(0)] == []


def test_a_move_loses_no_value(warm_trainers: WarmLauncher, shm: Path, tmp_path: Path, job_env: dict[str, str]) -> None:
    warm_trainers.run(shm, 1, "train_tracked.py moved", [-9], MLFLOW_ASYNC_LOGGING_BUFFERING_SECONDS="4", **job_env)
    (run,), (file,) = MlflowClient().search_runs(["0"]), tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert len(MlflowClient().get_metric_history(run.info.run_id, "loss")) == 3
    if hasattr(wandb.Settings(), "x_transaction_log_flush_interval"):
        assert b"after_2" in file.read_bytes()
    else:
        assert "may lack the last values" in warm_trainers.text(0)


def test_runs_stay_apart_even_if_a_restart_skips_some(warm_trainers: WarmLauncher, shm: Path, job_env: dict[str, str]) -> None:
    before = warm_trainers.run(shm, 2, "train_tracked.py folds a b", [0, 0], **job_env)
    after = warm_trainers.run(shm, 2, "train_tracked.py folds b c own", [0, 0], **job_env)
    assert [lines["b="] for lines in after] == [lines["b="] for lines in before]
    assert after[0]["own="].split()[::2] == ["mine-0", "allow"]
    ids = [(old | new)[f"{name}="].split()[:2] for old, new in zip(before, after, strict=True) for name in "abc"]
    assert len({each for pair in ids for each in pair}) == 12
