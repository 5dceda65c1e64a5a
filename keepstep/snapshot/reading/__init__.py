"""Reads the state that a rank restores, from its node or from others. Start at ``reader``."""
