"""Observers see each finished step, and change no state of the training."""
