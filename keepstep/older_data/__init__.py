"""Readers of what earlier releases have stored in checkpoints.

Each converts old data to today's form, and is called from one branch that new data never takes.
"""
