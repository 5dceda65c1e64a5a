"""Protects Keras's ``model.fit``. Start at ``entry``, then read ``callback``."""
