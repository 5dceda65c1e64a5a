"""Finds the batch that training has reached, even if a loader prefetches.

Start at ``position``.
"""
