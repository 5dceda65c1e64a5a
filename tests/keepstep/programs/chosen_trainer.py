"""Like ``chosen.py``, with imports that make the launcher preload Lightning and transformers."""

# ruff: noqa: F401
import os
import runpy
import sys

import lightning
import pytorch_lightning
from transformers import Trainer

import keepstep.lightning
import keepstep.transformers

sys.modules.update(gcsfs=None, s3fs=None)  # Lightning would import them in each rank, which takes a second
runpy.run_path(os.path.join(os.path.dirname(__file__), "chosen.py"))
