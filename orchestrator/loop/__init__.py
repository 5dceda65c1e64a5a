"""The control loops: observe, decide, save, act. Start with ``reconciler``."""
