"""Runs the functions that ARGS name, and prints each protection that the rank has had."""

import json
import sys

import torch

import keepstep
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.rank_config import read_environment

REPORT = NodeFiles(read_environment().shm).protection(0)
levels = []


class Learner:
    def __init__(self):
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)

    def update(self, times=1):
        for _ in range(times):
            self.model(torch.ones(1)).backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            note_level()


def note_level():
    level = json.loads(REPORT.read_text())["level"] if REPORT.exists() else "snapshots"
    if levels[-1:] != [level]:
        levels.append(level)


def finish_step():
    run.step()


def restore():
    global run, saved
    run, saved = keepstep.start(), Learner()
    run.restore(model=saved.model, optimizer=saved.optimizer)


def protected():
    while run.steps < 3:
        saved.update()
        finish_step()


def with_inner_work():
    """Has many updates in a step, as for a critic, and trains a probe as its evaluation."""
    for _ in range(3):
        for _ in range(2):
            saved.update(20)
            finish_step()
        Learner().update(40)


def next_phase():
    for _ in range(2):
        saved.update(20)
        run.step()


def plain():
    Learner().update(10)


def plain_with_saved_model():
    saved.update(10)


def steps_with_other_model():
    other = Learner()
    for _ in range(3):
        other.update()
        run.step()


def one_function_twice():
    def train(learner):
        for _ in range(3):
            learner.update()
            run.step()

    train(saved)
    train(Learner())


def end_stage():
    keepstep.start()


def fit(**options):
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.learner(batch).sum()

        def on_train_epoch_end(self):
            Learner().update(10)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    (module := Module()).learner = torch.nn.Linear(1, 1)
    trainer = lightning.Trainer(max_epochs=2, logger=False, enable_progress_bar=False, **options)
    trainer.fit(module, torch.utils.data.DataLoader(torch.ones(2, 1)))


def fit_with_callback():
    from keepstep.lightning import KeepStep

    keepstep.start()
    fit(callbacks=[KeepStep()])


def fit_without_snapshots():
    from keepstep.protocol.report import ProtectionLevel, ProtectionReport
    from keepstep.run.step_down import leave_trainer, step_down

    step_down(ProtectionReport(ProtectionLevel.OWN_CHECKPOINTS, "The trainer is too old", "Upgrade it"))
    Learner().update(2)
    leave_trainer()


def call(name):
    globals()[name]()
    note_level()


list(map(call, sys.argv[1:]))  # a loop here would enclose all trainings
print("levels=", *levels)
