"""What stands behind a ``Run`` in each training process. Start at ``session``."""
