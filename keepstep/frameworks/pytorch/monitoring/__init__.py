"""Measures a PyTorch rank: its steps, waits, metrics and profiles."""
