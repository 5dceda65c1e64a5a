"""Converts plain Python attributes to state, and notices their changes. Start at ``values``."""
