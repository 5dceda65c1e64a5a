"""PURE: when to save, test and remove checkpoints. Start with ``checkpointing``."""
