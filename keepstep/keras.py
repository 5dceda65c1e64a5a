"""The Keras callback: ``model.fit(..., callbacks=[KeepStep(run)])``."""

from keepstep.frameworks.tensorflow.legacy_keras import PACKAGES
from keepstep.integrations.keras.callback import KeepStep
from keepstep.integrations.keras.entry import hook_keras

__all__ = ["KeepStep"]

for _package in PACKAGES:  # also outside of a job, so that a fit steps down in the same way
    hook_keras(_package)
