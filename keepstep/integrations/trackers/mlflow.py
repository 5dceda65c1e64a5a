"""Makes ``MlflowClient.create_run`` return the run from before the restart.

The server chooses ids, so a tag holds our key.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from keepstep.common.tracker_flush import FLUSHERS
from keepstep.integrations.trackers.identity import is_restart, next_run_key
from keepstep.patches.trackers import MLFLOW_RUN

if TYPE_CHECKING:
    from types import ModuleType

TAG = "keepstep.run"
CHANGED = "keepstep.changed."
_earlier_params: dict[str, dict[str, str]] = {}  # those from before the restart, by run id


def hook_mlflow(module: ModuleType) -> None:
    MLFLOW_RUN.wrap(
        module.MlflowClient, create_run=_create_run, log_param=_log_param, log_batch=_log_batch
    )


def _create_run(
    create: Callable[..., Any],
    client: Any,
    experiment_id: str,
    start_time: int | None = None,
    tags: dict[str, Any] | None = None,
    run_name: str | None = None,
    **options: Any,
) -> Any:
    """Wrap ``MlflowClient.create_run``: after a restart, reopen the run that has the same key."""
    tags = dict(tags or {})
    # The key identifies the run, and is the same after a restart. It is None outside a job, and in
    # a pool's workers.
    key = next_run_key("mlflow", experiment_id, run_name or tags.get("mlflow.runName"))
    if key and is_restart():
        matches = client.search_runs([experiment_id], f"tags.`{TAG}` = '{key}'", max_results=1)
        if matches:
            run = matches[0]
            client.update_run(run.info.run_id, status="RUNNING")
            _earlier_params[run.info.run_id] = run.data.params
            return client.get_run(run.info.run_id)
    if key:
        tags[TAG] = key
    return create(client, experiment_id, start_time, tags, run_name, **options)


def _log_param(
    log: Callable[..., Any],
    client: Any,
    run_id: str,
    key: str,
    value: Any,
    *args: Any,
    **options: Any,
) -> Any:
    """Wrap ``MlflowClient.log_param``, so that a value that differs after a restart is no error."""
    logged_value = _keep_earlier_value(client, run_id, key, value)
    result = log(client, run_id, key, logged_value, *args, **options)
    # Scripts write lr = log_param("lr", ...), so give them their own value back.
    return value if result is logged_value else result


def _log_batch(
    log: Callable[..., Any],
    client: Any,
    run_id: str,
    metrics: Any = (),
    params: Sequence[Any] = (),
    *args: Any,
    **options: Any,
) -> Any:
    """Wrap ``MlflowClient.log_batch``, so that a parameter may differ after a restart.

    MLflow refuses to change a parameter, so the earlier value is logged again.
    """
    # MLflow queues asynchronous batches, so register the function with which the rank flushes them.
    if options.get("synchronous") is False:
        FLUSHERS["MLflow"] = sys.modules["mlflow"].flush_async_logging
    params = [
        type(param)(param.key, _keep_earlier_value(client, run_id, param.key, param.value))
        for param in params
    ]
    return log(client, run_id, metrics, params, *args, **options)


def _keep_earlier_value(client: Any, run_id: str, key: str, value: Any) -> Any:
    """Return the value to log for a parameter: the one from before the restart, if there is one.

    MLflow refuses to change a parameter, so a new value goes into a tag.
    """
    earlier = _earlier_params.get(run_id, {}).get(key)
    if earlier in (None, str(value)):
        return value
    client.set_tag(run_id, f"{CHANGED}{key}", value)
    print(
        f"keepstep: MLflow keeps the parameter {key} from before the restart. "
        f"The tag {CHANGED}{key} has its new value",
        flush=True,
    )
    return earlier
