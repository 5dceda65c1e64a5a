"""The large training with ``torch.distributed.checkpoint``: ``async_save`` every BENCH_EVERY steps, and a load after a restart.

The stager reuses its memory and copies in a thread, and the next update waits for it. That is the shortest stall that torch offers.
"""

import os
import shutil
import time
from pathlib import Path
from typing import Any

import torch.distributed as dist
from large_training import FOLDER, LargeTraining
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

STAGING = StagingOptions(use_pinned_memory=False, use_shared_memory=False, use_async_staging=True, use_non_blocking_copy=False)


def saved_steps() -> list[int]:
    return sorted(int(file.parent.name) for file in Path(FOLDER).glob("saved/*/.metadata"))


def state_of(training: LargeTraining) -> dict[str, Any]:
    return dict(zip(("model", "optimizer"), get_state_dict(training.model, training.optimizer), strict=True))


def train() -> None:
    training, every, step = LargeTraining(), int(os.environ["BENCH_EVERY"]), max(saved_steps(), default=0)
    group, stager = dist.new_group(backend="gloo"), DefaultStager(STAGING)
    if step:
        dcp.load(state := state_of(training), checkpoint_id=f"{FOLDER}/saved/{step}")
        set_state_dict(training.model, training.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    saving: Any = None
    stall_s = None
    while True:
        step += 1
        training.backward(step)
        if stall_s is not None:
            began = time.perf_counter()
            saving.staging_completion.result()
            training.note(stall_s=stall_s + time.perf_counter() - began)
        training.optimizer.step()
        digest, stall_s = training.digest(), None
        if step % every == 0:
            if saving is not None:
                saving.upload_completion.result()
            for old in saved_steps()[:-1] if dist.get_rank() == 0 else ():
                shutil.rmtree(f"{FOLDER}/saved/{old}")
            began = time.perf_counter()
            saving = dcp.async_save(state_of(training), checkpoint_id=f"{FOLDER}/saved/{step}", process_group=group, async_stager=stager)
            stall_s = time.perf_counter() - began
        training.finished(step, digest=digest)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    train()
