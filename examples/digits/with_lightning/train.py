"""Train a small network on scikit-learn's digits, with Lightning. ``KeepStep()`` is all that the script needs to survive failures.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it on two nodes.
"""

from __future__ import annotations

import argparse
import hashlib
from typing import Any

import lightning
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split

from keepstep.lightning import KeepStep


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 512), nn.ReLU(), nn.Dropout(0.1), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        images, labels = batch
        return nn.functional.cross_entropy(self.layers(images), labels)

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        self.print(f"step={self.global_step} loss={outputs['loss']:.6f}", flush=True)

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        images, labels = batch
        self.log("accuracy", (self.layers(images).argmax(1) == labels).float().mean(), sync_dist=True)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), 1e-3)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=3000)
    parser.add_argument("--nodes", type=int, default=1)
    args = parser.parse_args()
    lightning.seed_everything(1)

    images, labels = load_digits(return_X_y=True)
    train, held_out = random_split(TensorDataset(torch.tensor(images / 16).float(), torch.tensor(labels)), [0.9, 0.1])
    model = Classifier()
    trainer = lightning.Trainer(
        strategy="ddp",
        devices=1,
        num_nodes=args.nodes,
        max_steps=args.steps,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        callbacks=[KeepStep()],
    )
    trainer.fit(model, DataLoader(train, batch_size=32, shuffle=True), DataLoader(held_out, batch_size=256))

    if trainer.is_global_zero:
        print(f"accuracy={trainer.callback_metrics.get('accuracy', torch.nan):.3f}")
        print(f"weights={hashlib.sha256(b''.join(p.detach().cpu().numpy().tobytes() for p in model.parameters())).hexdigest()}")


if __name__ == "__main__":
    main()
