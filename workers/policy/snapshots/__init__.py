"""PURE: which state the nodes' memory holds and can restore. Start with ``restore_plan``."""
