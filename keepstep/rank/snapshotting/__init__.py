"""Decides when a rank takes a snapshot, and checks its state. Start at ``snapshots``."""
