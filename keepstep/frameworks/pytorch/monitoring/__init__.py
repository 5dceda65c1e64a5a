"""Measures a PyTorch rank: its steps, waits and metrics."""
