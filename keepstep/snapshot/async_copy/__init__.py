"""Copies a snapshot while the next step runs. Start at ``copy_thread``."""
