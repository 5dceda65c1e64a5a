"""A script for the Hugging Face Trainer that runs with every version: 3 epochs of 8 batches, in windows of 3.

``kill:N`` kills the ranks inside the step that follows the Trainer's step N. The other options choose a subclass or a setting.
"""

import hashlib
import os
import signal
import sys
import threading
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

import keepstep

options = os.environ["ARGS"].split()
OUT = Path(os.environ["OUT"])


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.3), torch.nn.Linear(8, 1))
        self.scores = {}

    def forward(self, x, labels):
        return {"loss": (self.layers(x).squeeze(1) - labels).square().mean()}


class Stream(IterableDataset):
    def __iter__(self):
        return (rows[i] for i in torch.randperm(len(rows)))


class Events(TrainerCallback):
    def __init__(self):
        self.seen = []

    def on_epoch_begin(self, args, state, control, **_):
        self.seen.append((state.global_step, state.epoch, args.gradient_accumulation_steps))
        net.scores["events"] = net.scores.get("events", 0) + 1

    on_epoch_end = on_step_begin = on_substep_end = on_step_end = on_evaluate = on_epoch_begin

    def on_pre_optimizer_step(self, args, state, control, **_):
        if f"kill:{state.global_step}" in options:
            trainer.accelerator.wait_for_everyone()
            os.kill(os.getpid(), signal.SIGKILL)
        print(f"\nstep={state.global_step + 1} trained", flush=True)


class Wrapping(Trainer):
    def train(self, **settings):
        return super().train(**settings)

    def _inner_training_loop(self, *args, **settings):
        return super()._inner_training_loop(*args, **settings)

    def get_batch_samples(self, *args):
        batches, count = Trainer.get_batch_samples(self, *args)
        return [batch | {"x": batch["x"] + torch.rand(4)} for batch in batches], count

    def training_step(self, *args):
        return 2 * super().training_step(*args)

    def get_train_dataloader(self):
        return DataLoader(rows, batch_size=2, shuffle=True)


class OwnLoop(Trainer):
    def _inner_training_loop(self, *_, **__):
        self.state.epoch, self.state.max_steps = 0, 9
        self._total_loss_scalar = self._globalstep_last_logged = 0
        for event in ("on_train_begin", "on_epoch_begin", "on_step_begin", "on_step_end", "on_epoch_end"):
            getattr(self.callback_handler, event)(self.args, self.state, self.control)
            self.get_batch_samples(iter(self.get_train_dataloader()), 1, "cpu")


class OwnTrain(OwnLoop):
    def train(self, **_):
        self._inner_training_loop()


class Projecting(torch.optim.SGD):
    def step(self, closure=None):
        if "late" not in options or trainer.state.global_step >= 2:
            self.state[net.layers[0].weight]["projector"] = slice(2)
        return super().step(closure)


class Arguments(TrainingArguments):
    overwrite_output_dir = False  # as in version 4


if "no_import" in options:
    sys.modules["keepstep.integrations.transformers.callback"] = None
if "other_version" in options:
    del TrainerState.best_global_step
if "other_torch" in options:
    del torch._foreach_copy_
torch.serialization.add_safe_globals([slice])
set_seed(1)
net, events = Net(), Events()
if "other_deepspeed" in options:
    vars(net.layers[0].weight).update(ds_id=0, ds_tensor=torch.zeros(1))
rows = [{"x": x, "labels": x.sum()} for x in torch.randn((12 if "even" in options else 16) * int(os.environ["WORLD_SIZE"]), 4)]
arguments = Arguments(
    str(OUT),
    use_cpu=True,
    report_to="none",
    disable_tqdm=True,
    max_steps=9,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=3,
    learning_rate=0.01,
    logging_steps=3,
    eval_strategy="epoch",
    eval_on_start=True,
    save_steps=2,
    save_only_model="only_model" in options,
    auto_find_batch_size="finder" in options,
)
checkpoint = os.environ.get("START")
if "guard" in options and OUT.is_dir() and not arguments.overwrite_output_dir:
    checkpoint = get_last_checkpoint(OUT)
    if checkpoint is None and os.listdir(OUT):
        sys.exit("The output folder has files")
kind = next((each for each in (Wrapping, OwnLoop, OwnTrain) if each.__name__ in options), Trainer)
optimizer = Projecting(net.parameters(), 0.01) if "projector" in options else None
data = Stream() if "stream" in options else rows
trainer = kind(net, arguments, train_dataset=data, eval_dataset=rows[:2], callbacks=[events], optimizers=(optimizer, None))
OUT.mkdir(exist_ok=True)  # the Trainer creates it only on rank 0
(OUT / "log.txt").touch()
if "rounds" in options:
    run = keepstep.start()
    run.restore(model=net)
    while run.steps < 2:
        trainer.train()
        run.step()
    print("\nrounds=", run.job_steps)
elif "thread" in options:
    (thread := threading.Thread(target=trainer.train)).start()
    thread.join()
else:
    trainer.train(resume_from_checkpoint=checkpoint)
logged = [entry.get(name) for entry in trainer.state.log_history for name in ("loss", "train_loss", "eval_loss", "epoch")]
print("\nweights=", hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in net.state_dict().values())).hexdigest())
print("history=", logged, events.seen, list(net.scores.values()))
