"""Reads and exports checkpoints without a framework. Start at ``contents``."""
