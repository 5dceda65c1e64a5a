"""Like ``chosen_trainer.py``, for a launcher that also preloads DeepSpeed and TRL."""

# ruff: noqa: F401
import os
import runpy

import deepspeed
import lightning
import peft
from transformers import Trainer
from trl import SFTTrainer

import keepstep.lightning
import keepstep.transformers

runpy.run_path(os.path.join(os.path.dirname(__file__), "chosen_trainer.py"))
