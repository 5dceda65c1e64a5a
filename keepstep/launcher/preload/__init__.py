"""Decides which imports are safe before a fork, and makes them. Start at ``libraries``."""
