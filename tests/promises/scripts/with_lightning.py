"""Lightning, with no line for KeepStep. The argument names the function that trains."""

import os
import sys

import lightning
import torch
import witness
from lightning.pytorch.callbacks import EarlyStopping, StochasticWeightAveraging
from network import Network, collate_with_noise, make_samples
from torch.utils.data import DataLoader


class Module(lightning.LightningModule):
    def __init__(self, earlier_steps=0):
        super().__init__()
        self.network = Network()
        self.earlier_steps = earlier_steps

    def training_step(self, batch):
        return self.network(**batch)

    def on_train_batch_end(self, *_):
        witness.note_step(self.earlier_steps + self.global_step)

    def validation_step(self, batch):
        self.log("held_out", self.network(**batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 4)]


class KeepHighest(lightning.Callback):
    """Has no ``state_dict``. The loss falls, so the first epoch has the highest."""

    def __init__(self):
        self.highest = 0.0

    def on_train_epoch_end(self, trainer, module):
        score = trainer.callback_metrics["held_out"].item()
        if score > self.highest:
            self.highest = score
            torch.save(list(module.parameters()), "highest.pt")


def fit(module, loading=None, **settings):
    """Train for up to 4 epochs of 5 steps, and return the weights."""
    trainer = lightning.Trainer(max_epochs=4, logger=False, enable_checkpointing=False, enable_progress_bar=False, **settings)
    training = DataLoader(make_samples(), 8 // trainer.num_nodes, shuffle=True, **loading or {})
    trainer.fit(module, training, DataLoader(make_samples(), 20, **loading or {}))
    return list(module.parameters())


def ddp():
    return fit(Module(), strategy="ddp", devices=1, num_nodes=int(os.environ["WORLD_SIZE"]))


def persistent_workers():
    return fit(Module(), {"num_workers": 2, "persistent_workers": True, "collate_fn": collate_with_noise})


def weight_averaging():
    return fit(Module(), callbacks=[StochasticWeightAveraging(0.02, swa_epoch_start=2)])


def early_stopping():
    return fit(Module(), callbacks=[EarlyStopping("held_out", mode="max", patience=2)])


def callback_attribute():
    fit(Module(), callbacks=[KeepHighest()])
    return torch.load("highest.pt")


if __name__ == "__main__":
    witness.print_weights(globals()[sys.argv[1]]())
