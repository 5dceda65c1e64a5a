"""Makes ``MlflowClient.create_run`` return the run from before the restart.

The server chooses ids, so a tag holds our key.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from keepstep.common.tracker_flush import FLUSHERS
from keepstep.integrations.trackers.identity import is_restart, next_run_key
from keepstep.patches.trackers import MLFLOW_RUN

TAG = "keepstep.run"
CHANGED = "keepstep.changed."
_params: dict[str, dict[str, str]] = {}  # from before the restart, by run


def hook_mlflow(module: Any) -> None:
    MLFLOW_RUN.wrap(
        module.MlflowClient, create_run=_create_run, log_param=_log_param, log_batch=_log_batch
    )


def _create_run(
    create: Any,
    client: Any,
    experiment_id: str,
    start_time: Any = None,
    tags: Any = None,
    run_name: Any = None,
    **options: Any,
) -> Any:
    tags = dict(tags or {})
    key = next_run_key("mlflow", experiment_id, run_name or tags.get("mlflow.runName"))
    if key:
        for run in (
            client.search_runs([experiment_id], f"tags.`{TAG}` = '{key}'", max_results=1)
            if is_restart()
            else ()
        ):
            client.update_run(run.info.run_id, status="RUNNING")
            _params[run.info.run_id] = run.data.params
            return client.get_run(run.info.run_id)
        tags[TAG] = key
    return create(client, experiment_id, start_time, tags, run_name, **options)


def _log_param(
    log: Any, client: Any, run_id: str, key: str, value: Any, *args: Any, **options: Any
) -> Any:
    kept = _first_value(client, run_id, key, value)
    result = log(client, run_id, key, kept, *args, **options)
    return value if result is kept else result  # scripts write lr = log_param("lr", ...)


def _log_batch(
    log: Any,
    client: Any,
    run_id: str,
    metrics: Any = (),
    params: Sequence[Any] = (),
    *args: Any,
    **options: Any,
) -> Any:
    if options.get("synchronous") is False:
        FLUSHERS["MLflow"] = sys.modules["mlflow"].flush_async_logging
    params = [
        type(param)(param.key, _first_value(client, run_id, param.key, param.value))
        for param in params
    ]
    return log(client, run_id, metrics, params, *args, **options)


def _first_value(client: Any, run_id: str, key: str, value: Any) -> Any:
    """MLflow refuses to change a parameter, so a new value goes into a tag."""
    first = _params.get(run_id, {}).get(key)
    if first in (None, str(value)):
        return value
    client.set_tag(run_id, f"{CHANGED}{key}", value)
    print(
        f"keepstep: MLflow keeps the parameter {key} from before the restart. "
        f"The tag {CHANGED}{key} has its new value",
        flush=True,
    )
    return first
