"""Asks a framework for its GPUs, with or without KeepStep's API."""

import os
import sys

if "CHOSEN" in os.environ:
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ["CHOSEN"]
if sys.argv[1] == "torch":
    import torch

    print("available=", torch.cuda.is_available())
elif sys.argv[1] == "jax":
    import jax

    if sys.argv[2:]:
        jax.config.update("jax_platforms", sys.argv[2])
    jax.numpy.ones(1)
elif sys.argv[1] == "lightning":
    import lightning

    lightning.Trainer(logger=False)
elif sys.argv[1] == "transformers":
    import transformers

    transformers.TrainingArguments()
else:
    import keepstep

    print("device=", keepstep.start().device)
