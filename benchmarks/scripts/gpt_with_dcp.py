"""The GPT of `keepstep doctor --gpu` with asynchronous torch.distributed.checkpoint and pinned staging, for torchrun."""

import os
import shutil
import time
from pathlib import Path

import doctor_plan
import torch
import torch.distributed.checkpoint as dcp
from gpt import HAS_GPU, Training, parser
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

UPLOAD_BYTES = 1 << 30


def collect_state():
    model, optimizer = get_state_dict(training.model, training.optimizer)
    return {"model": model, "optimizer": optimizer, "order": training.order.get_state()}


def list_saved_steps():
    return sorted(int(file.parent.name) for file in options.folder.glob("*/.metadata"))


def load(step):
    state = collect_state()
    dcp.load(state, checkpoint_id=options.folder / str(step))
    set_state_dict(training.model, training.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    training.order.set_state(state["order"])


def measure_upload():
    """Return the bytes per second of an upload from pinned memory, which no restore can beat."""
    pinned = torch.ones(UPLOAD_BYTES, dtype=torch.uint8, pin_memory=HAS_GPU)
    target = pinned.to(device, copy=True)
    began = time.perf_counter()
    target.copy_(pinned)
    return UPLOAD_BYTES / (time.perf_counter() - began)


parser.add_argument("--folder", type=Path)
parser.add_argument("--save-steps", type=int)
options = parser.parse_args()
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if HAS_GPU else torch.device("cpu")
torch.distributed.init_process_group("cpu:gloo,cuda:nccl" if HAS_GPU else "gloo")
training = Training(options, device)
stager = DefaultStager(StagingOptions(use_pinned_memory=HAS_GPU, use_non_blocking_copy=HAS_GPU))
saving = None
training.optimizer.register_step_pre_hook(lambda *_: saving and saving.staging_completion.result() and None)
restored_step = max(list_saved_steps(), default=0)
if restored_step:
    load(restored_step)
for step in range(restored_step + 1, doctor_plan.STEPS + 1):
    training.train_step(step)
    # Like a careful user, skip a save while the last one is still being written.
    if step % options.save_steps == 0 and not doctor_plan.START and (saving is None or saving.upload_completion.done()):
        for old_step in list_saved_steps()[:-1]:
            shutil.rmtree(options.folder / str(old_step))
        doctor_plan.report(saved=step)
        writer = dcp.FileSystemWriter(options.folder / str(step), thread_count=4)
        saving = dcp.async_save(collect_state(), storage_writer=writer, async_stager=stager)
    if doctor_plan.START:  # the restart is measured
        break
doctor_plan.report(upload_rate=measure_upload())
