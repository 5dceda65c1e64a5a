"""The byte formats of snapshot slots and checkpoint files. Start at ``slots``."""
