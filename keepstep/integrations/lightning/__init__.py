"""Protects Lightning's ``Trainer.fit``. Start at ``entry``, then read ``callback``."""
