"""Saves and restores modules, optimizers and their shards. Start at ``modules``."""
