"""The Hugging Face callback: ``Trainer(callbacks=[KeepStep()])``."""

from typing import Any

from transformers import trainer as library

from keepstep.integrations.trainers.entry import is_in_job
from keepstep.integrations.transformers.callback import PartsCallback
from keepstep.integrations.transformers.entry import hook_trainer


class KeepStep(PartsCallback):
    """Resumes ``Trainer.train`` bit for bit, and ends the script when the job is stopped.

    ``parts`` are further objects to save, as in ``run.restore``. Does nothing outside a job.
    """

    def __init__(self, **parts: Any) -> None:
        self.parts = parts
        if is_in_job():
            hook_trainer(library)  # in case the script has left the job's hooks behind
