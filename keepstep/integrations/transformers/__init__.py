"""Protects Hugging Face's ``Trainer.train``. Start at ``entry``, then read ``callback``."""
