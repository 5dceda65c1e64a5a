"""The large training with ``async_save`` of ``torch.distributed.checkpoint``, and a load after a restart.

The stager reuses its memory and copies in a thread, and only the next update waits for it. That is the shortest stall that torch offers.
Old checkpoints are removed in the background too. The benchmark sets the steps between two saves, in the file ``interval``.
"""

import shutil
import threading
from pathlib import Path
from typing import Any

import torch.distributed as dist
from large_training import FOLDER, LargeTraining
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

STAGING = StagingOptions(use_pinned_memory=False, use_shared_memory=False, use_async_staging=True, use_non_blocking_copy=False)


def list_saved_steps() -> list[int]:
    return sorted(int(file.parent.name) for file in Path(FOLDER).glob("saved/*/.metadata"))


def remove_old_checkpoints() -> None:
    for step in list_saved_steps()[:-1]:
        shutil.rmtree(f"{FOLDER}/saved/{step}", ignore_errors=True)


def read_interval() -> int:
    """Return what rank 0 has read, because the file may change at any time."""
    intervals = [int(Path(FOLDER, "interval").read_text())]
    dist.broadcast_object_list(intervals)
    return intervals[0]


def collect_state(training: LargeTraining) -> dict[str, Any]:
    return dict(zip(("model", "optimizer"), get_state_dict(training.model, training.optimizer), strict=True))


def train() -> None:
    training = LargeTraining()
    group = dist.new_group(backend="gloo")
    options = {"process_group": group, "async_stager": DefaultStager(STAGING), "planner": dcp.DefaultSavePlanner(enable_plan_caching=True)}
    step = max(list_saved_steps(), default=0)
    if step:
        dcp.load(state := collect_state(training), checkpoint_id=f"{FOLDER}/saved/{step}")
        set_state_dict(training.model, training.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    saving: Any = None
    next_save = step + read_interval()
    while True:
        step += 1
        training.backward(step)
        if saving:
            saving.staging_completion.result()
        training.optimizer.step()
        if step == next_save:
            if saving:
                saving.upload_completion.result()
            next_save += read_interval()
            saving = dcp.async_save(collect_state(training), checkpoint_id=f"{FOLDER}/saved/{step}", **options)
            if dist.get_rank() == 0:
                threading.Thread(target=remove_old_checkpoints).start()
        training.finished(step, max(list_saved_steps(), default=0))


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train()
