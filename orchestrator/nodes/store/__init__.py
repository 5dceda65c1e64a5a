"""Nodes and the history of their GPUs in SQL."""
