"""The Lightning example without KeepStep: it resumes from Lightning's own checkpoint, which it writes every 100 steps."""

import runpy
from pathlib import Path

import lightning


class Resuming(lightning.Trainer):
    def __init__(self, **options):
        saver = lightning.pytorch.callbacks.ModelCheckpoint("checkpoints", every_n_train_steps=100, save_last=True)
        super().__init__(**options | {"enable_checkpointing": True, "callbacks": [saver]})

    def fit(self, *args):
        super().fit(*args, ckpt_path="last")


lightning.Trainer = Resuming
runpy.run_path(str(Path(__file__).parents[2] / "examples" / "digits" / "with_lightning" / "train.py"), run_name="__main__")
