"""Keeps a job in one run of W&B or MLflow through its restarts. Importing it loads neither.

Each run that a script opens gets a key that is the same after a restart, on any node. Order alone
is not enough, because scripts skip finished work. So a run is known by its job, rank, command and
name. Order only decides between equal ones: each start claims a key once, in the job's records.

The key becomes the run's id in W&B. MLflow's server chooses the ids, so there a tag holds it.
Variables cannot replace our wrappers. WANDB_RUN_ID would merge all runs of a script. MLFLOW_RUN_ID
needs a run that exists, and Lightning ignores it.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import socket
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from keepstep.common import training_exit
from keepstep.common.arguments import mask_recent_times, stable_words
from keepstep.common.protection_reports import open_status_page
from keepstep.common.records import find_record
from keepstep.common.tracker_flush import FLUSHERS
from keepstep.patches.trainers import MLFLOW_RUN, WANDB_CONFIG, WANDB_RUN
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.run.stages.caller import describe_command, hash_value
from keepstep.run.step_down import find_run

if TYPE_CHECKING:
    from types import ModuleType


def next_run_key(*names: object) -> str | None:
    """Return the key of the run that is being opened. ``names`` are what the script calls it.

    Return None outside a job, and in the workers of a pool: they have no order.
    """
    job = os.environ.get("KEEPSTEP_JOB_ID")
    config = read_environment()
    multiprocessing = sys.modules.get("multiprocessing")
    if not (job and config.shm) or (multiprocessing and multiprocessing.parent_process()):
        return None
    words = [_mask_places(str(word), job) for word in (*names, *describe_command(job))]
    try:
        key = _claim_key(config, words)
    except OSError:  # without a claim, another training may have the same key
        key = uuid.uuid4().hex[:16]
    return f"{job}-{key}"


def _mask_places(word: str, job: str) -> str:
    """Put "#" for the job's own folder, temporary folders and the node's name, which may change."""
    places = [
        rf"/\S*{re.escape(job)}[^/]*",
        rf"{re.escape(os.environ.get('TMPDIR') or '/tmp')}(?:/tmp\.?\w{{8,10}}\b)?",
        rf"(?<![^\W_]){re.escape(socket.gethostname())}(?![^\W_])",
    ]
    return re.sub("|".join(places), "#", word)


def _claim_key(config: RankConfig, words: list[str]) -> str:
    """Claim a key for the run that ``words`` describe. Raises OSError.

    The key depends on no record of an earlier start, because a move may lose those.
    """
    folder = find_record(config, f"runs-{config.position.rank}")
    folder.mkdir(parents=True, exist_ok=True)
    with open_status_page(config) as page:
        since = min([page.read().started_at, *map(os.path.getmtime, folder.iterdir())])
    exact = [config.position.rank, *(mask_recent_times(word, since) for word in words)]
    keys = (hash_value([exact, number]) for number in count())
    key = next(key for key in keys if _claim(folder, key))
    if not any(folder.glob(f"opened-*-{key}")):
        # The command may have a new random id, or a checkpoint to resume. If so, this training may
        # continue an interrupted run, but only if no other run fits as well.
        loose = stable_words([mask_recent_times(word, since, with_dates=True) for word in words])
        prefix = f"opened-{hash_value(loose)}-"
        similar = [path.name.removeprefix(prefix) for path in folder.glob(f"{prefix}*")]
        is_interrupted = len(similar) == 1 and not (folder / f"finished-{similar[0]}").exists()
        if is_interrupted and _claim(folder, similar[0]):
            key = similar[0]
        else:
            (folder / f"{prefix}{key}").touch()
    atexit.register(_record_finish, config, folder / f"finished-{key}", os.getpid())
    return key


def _claim(folder: Path, key: str) -> bool:
    """Return whether this is the first claim of the key in this start. NFS asks its server."""
    start = "-".join(os.environ.get(f"KEEPSTEP_{name}", "") for name in ("ATTEMPT", "GENERATION"))
    with contextlib.suppress(FileExistsError):
        (folder / f"claimed-{start}-{key}").touch(exist_ok=False)
        return True
    return False


def _record_finish(config: RankConfig, record: Path, pid: int) -> None:
    """Record that the run's process has ended well, unless it was stopped. It runs at exit."""
    run = find_run()
    has_failed = training_exit.exit_code or hasattr(sys, "last_value")
    if has_failed or os.getpid() != pid or (run and run._stop.is_requested):
        return
    with contextlib.suppress(OSError), open_status_page(config) as page:
        # The rank's own process has no successor, and may have caught SIGTERM by itself.
        if page.read().pid != pid and not page.read().is_terminated:
            record.touch()


def is_restart() -> bool:
    """Whether the job's ranks have run before. Generations count from 0, and attempts from 1."""
    return (
        int(os.environ.get("KEEPSTEP_GENERATION") or 0) > 0
        or int(os.environ.get("KEEPSTEP_ATTEMPT") or 0) > 1
    )


# W&B's settings for the seconds between writes to its file, and between uploads. Both are 15 by
# default, and a killed rank loses that much.
WRITE_INTERVAL = "x_transaction_log_flush_interval"
UPLOAD_INTERVAL = "x_file_stream_transmit_interval"
INTERVALS = {WRITE_INTERVAL: 1, UPLOAD_INTERVAL: 5}
_resumed_configs: WeakSet[Any] = WeakSet()  # the configs of resumed runs


def hook_wandb(wandb: ModuleType) -> None:
    """Wrap ``wandb.init``, and shorten W&B's flush intervals unless the user has set them.

    A killed rank loses the values that W&B has not flushed yet.
    """
    WANDB_RUN.wrap(wandb, init=_continue_run)
    if not WANDB_RUN.is_on:  # the patch has failed, or the user has turned it off
        return
    for name, seconds in INTERVALS.items():
        # These settings begin with "x_", which the user's environment variable may leave out.
        suffix = name.removeprefix("x").upper()
        if not any(variable.endswith(suffix) for variable in os.environ):
            os.environ[f"WANDB_{name.upper()}"] = str(seconds)


def _continue_run(init: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Wrap ``wandb.init``, so that a restart continues the same run."""
    has_positional_id = len(args) > 3  # the id is the fourth parameter
    added = {} if has_positional_id else _resume_options(options)
    run = init(*args, **options | added)
    if added and is_restart():
        # A resumed run has its old config, and W&B would refuse a value that differs.
        WANDB_CONFIG.attempt(_unlock_config, run.config)
    if not run.disabled:
        # Register how to get W&B's last values out before KeepStep ends this rank.
        interval_name = WRITE_INTERVAL if run.offline else UPLOAD_INTERVAL
        FLUSHERS["W&B"] = partial(_wait_for_flush, getattr(run.settings, interval_name, None))
        if is_restart():
            print(
                "keepstep: If a rank was killed, W&B may lack its last values. "
                "See `keepstep job metrics`",
                file=sys.stderr,
                flush=True,
            )
    return run


def _wait_for_flush(interval_s: float | None) -> None:
    """Wait until W&B has flushed by itself.

    It flushes on request only in ``finish``, which would announce the end of the run.
    """
    if interval_s:
        time.sleep(interval_s + 1)
    else:
        print(
            "keepstep: This W&B does not flush at intervals, so it may lack the last values. "
            "Install wandb>=0.32",
            file=sys.stderr,
            flush=True,
        )


def _resume_options(options: dict[str, Any]) -> dict[str, str]:
    """Return the options that continue the run, except where the user has chosen.

    The id is a key that is the same after a restart. With ``resume="allow"``, W&B continues the run
    of that id if it exists, and otherwise creates it.
    """
    settings = options.get("settings")

    def user_choice(name: str) -> Any:
        setting = (
            settings.get(name) if isinstance(settings, dict) else getattr(settings, name, None)
        )
        return options.get(name) or setting or os.environ.get(f"WANDB_{name.upper()}")

    if user_choice("resume") not in (None, "", "allow"):
        return {}
    # With any of these, something else decides which run this is.
    if any(map(user_choice, ("resume_from", "fork_from", "sweep_id", "launch"))):
        return {}
    # Take a key even if the script passes its own id, because keys are numbered in order. The
    # script may pass an id only after a restart, and its later runs must still get the same keys.
    key = next_run_key("wandb", *map(user_choice, ("project", "group", "job_type", "name")))
    if key is None:
        return {}
    if options.get("id") or user_choice("run_id"):
        return {"resume": "allow"} if is_restart() else {}
    return {"id": key, "resume": "allow"}


def _unlock_config(config: Any) -> None:
    """Let the script change the values in the config of a resumed run.

    It has its earlier config, so a new value such as the node's name would raise an error.
    """
    kind: type = type(config)
    _hook_configs(kind)
    _resumed_configs.add(config)


@cache
def _hook_configs(kind: type) -> None:
    WANDB_CONFIG.check(Config=kind)
    WANDB_CONFIG.wrap(kind, update=_update_config)
    WANDB_CONFIG.decorate(kind, __setitem__=_assign_by_update, __setattr__=_assign_by_update)


def _update_config(
    update: Callable[..., Any], config: Any, d: Any, allow_val_change: bool | None = None
) -> Any:
    """Wrap ``Config.update``, with W&B's names. A resumed config allows changes by default."""
    if config in _resumed_configs:
        allow_val_change = allow_val_change is not False
    return update(config, d, allow_val_change)


def _assign_by_update(original: Callable[..., None]) -> Callable[..., None]:
    """Decorate a setter of W&B's ``Config``, so that a resumed run may change its old values.

    W&B's setters refuse a value that differs. Our wrapper of ``Config.update`` allows it.
    """

    def assign(config: Any, key: str, value: Any) -> None:
        if config in _resumed_configs:
            config.update({key: value})
        else:
            original(config, key, value)

    return assign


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
        file=sys.stderr,
        flush=True,
    )
    return earlier
