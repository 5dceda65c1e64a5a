"""Checkpoints in durable storage.

``writer`` writes a checkpoint. ``catalog`` lists and verifies them.
"""
