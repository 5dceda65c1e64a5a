"""Runs torchtitan 0.2.2 with KeepStep's exact resume. It takes the arguments of ``python -m torchtitan.train``."""

import torch
from torchtitan.train import Trainer, main

import keepstep


class ResumableTrainer(Trainer):
    def train(self):
        self.run = keepstep.start()  # it uses the process group that torchtitan has created
        if self.run.steps == 0:
            self.checkpointer.load(step=self.job_config.checkpoint.load_step)  # for example, pretrained weights
        self.checkpointer.load = lambda step: False  # it would replace the restored state with an older one

        parts = {"data": self.dataloader, "trainer": self}
        for i, stage in enumerate(zip(self.model_parts, self.optimizers, self.lr_schedulers, strict=True)):
            parts |= {f"{name}{i or ''}": part for name, part in zip(("model", "optimizer", "schedule"), stage, strict=True)}
        self.run.restore(**parts)
        with torch.random.fork_rng(devices=[]):
            self.dataloader.state_dict()  # creates the loader's iterator, which draws a random number
        self.first_step = self.step + 1
        super().train()

    def should_continue_training(self):
        if self.step >= self.first_step:
            self.run.step()  # here, because torchtitan saves and validates after train_step
        return super().should_continue_training() and not self.run.should_stop


if __name__ == "__main__":
    main(ResumableTrainer)
