"""Prints tables, text and JSON to a terminal. Start at ``show``."""
