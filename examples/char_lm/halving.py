"""Search for a learning rate with Optuna, and cancel weak jobs early by successive halving.

Run ``pip install optuna`` and ``python halving.py``. Keep it running: it decides which jobs go on.
"""

from __future__ import annotations

import argparse
import math
import time
import uuid
from pathlib import Path

import optuna

import keepstep

POLL_S = 1.0


def submit_trial(client: keepstep.Client, trial: optuna.Trial, steps: int) -> str:
    """Submit a job with the trial's values, and return its id."""
    rate = trial.suggest_float("learning_rate", 1e-5, 1e-2, log=True)
    spec = {
        "name": f"{trial.study.study_name}-{trial.number}",
        "framework": "pytorch",
        "working_dir": Path(__file__).parent,
        "command": ["python", "train.py", "--steps", str(steps), "--learning-rate", str(rate)],
        "env": {"OMP_NUM_THREADS": "1"},
        "labels": {"sweep": trial.study.study_name},
    }
    return client.submit(spec)["id"]


def follow_trial(client: keepstep.Client, trial: optuna.Trial, job_id: str) -> float:
    """Report a job's losses to Optuna, and return the last one. Cancel the job if Optuna prunes it."""
    last_step = 0
    loss = math.nan
    while True:
        state = client.get(job_id)["state"]  # read it first, so that an ended job's curve is complete
        for piece in client.metric_values(job_id, ["loss"], from_step=last_step + 1):
            for last_step, _, value, _, _ in piece["points"]:
                loss = math.nan if value is None else value
                trial.report(loss, last_step)
                if state != "SUCCEEDED" and trial.should_prune():
                    client.cancel(job_id)
                    raise optuna.TrialPruned
        if state == "SUCCEEDED":
            return loss
        if state in ("FAILED", "CANCELLED"):
            return math.nan  # Optuna counts the trial as failed
        time.sleep(POLL_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=27)
    parser.add_argument("--parallel", type=int, default=2, help="jobs at a time")
    parser.add_argument("--steps", type=int, default=2700)
    parser.add_argument("--first-rung", type=int, default=300, help="the step of the first comparison; put it after the warm-up")
    args = parser.parse_args()

    def objective(trial: optuna.Trial) -> float:
        with keepstep.Client() as client:
            job_id = submit_trial(client, trial, args.steps)
            trial.set_user_attr("job", job_id)
            return follow_trial(client, trial, job_id)

    study = optuna.create_study(
        study_name=f"halving-{uuid.uuid4().hex[:6]}",
        sampler=optuna.samplers.RandomSampler(seed=0),
        pruner=optuna.pruners.SuccessiveHalvingPruner(min_resource=args.first_rung, reduction_factor=3),
    )
    print(f"To stop all jobs, press Ctrl-C and run: keepstep cancel --label sweep={study.study_name}", flush=True)
    study.optimize(objective, n_trials=args.trials, n_jobs=args.parallel)
    print(f"The best job is {study.best_trial.user_attrs['job']}, with {study.best_params} and the loss {study.best_value:.4f}")


if __name__ == "__main__":
    main()
