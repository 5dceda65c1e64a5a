"""Reads what jobs have produced: their files, metrics and costs."""
