"""PURE: when to save, verify and remove checkpoints. Start with ``checkpointing``."""
