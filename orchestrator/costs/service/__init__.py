"""Answers what jobs cost, and checks their limits in each reconciler pass."""
