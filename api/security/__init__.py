"""Finds out who sends a request, and whether they may. Start with ``auth``."""
