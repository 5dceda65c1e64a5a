"""The Lightning callback: ``Trainer(callbacks=[KeepStep()])``."""

from keepstep.integrations.lightning.callback import KeepStep

__all__ = ["KeepStep"]
