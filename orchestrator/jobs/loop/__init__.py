"""The control loop: observe, decide, save, act. Start with ``reconciler``."""
