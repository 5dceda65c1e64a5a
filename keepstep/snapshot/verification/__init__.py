"""Samples a step's state, and compares a repeated step with its first run.

Start at ``sketch``. See docs/recovery.md.
"""
