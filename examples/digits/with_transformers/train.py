"""Train a small vision transformer on scikit-learn's digits, with the Hugging Face Trainer. ``KeepStep()`` makes it survive failures.

``python train.py`` runs it alone. ``keepstep submit -f job.yaml`` runs it on two nodes.
"""

from __future__ import annotations

import argparse
import hashlib

import torch
from sklearn.datasets import load_digits
from torch.utils.data import random_split
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification, set_seed

from keepstep.transformers import KeepStep


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=2000)
    args = parser.parse_args()
    set_seed(1)

    digits = load_digits()
    images = torch.tensor(digits.images / 16).float().unsqueeze(1)
    samples = [{"pixel_values": image, "labels": int(label)} for image, label in zip(images, digits.target, strict=True)]
    train, held_out = random_split(samples, [0.9, 0.1])
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = ViTConfig(image_size=8, patch_size=4, num_channels=1, num_labels=10, hidden_dropout_prob=0.1, **sizes)
    model = ViTForImageClassification(config)
    arguments = TrainingArguments(
        "output",
        use_cpu=not torch.cuda.is_available(),
        max_steps=args.steps,
        per_device_train_batch_size=16,
        per_device_eval_batch_size=256,
        gradient_accumulation_steps=2,
        learning_rate=2e-3,
        eval_strategy="epoch",
        save_strategy="no",
        logging_steps=50,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=held_out, callbacks=[KeepStep()])
    trainer.train()

    if trainer.is_world_process_zero():
        print(f"weights={hashlib.sha256(b''.join(p.detach().cpu().numpy().tobytes() for p in model.parameters())).hexdigest()}")


if __name__ == "__main__":
    main()
