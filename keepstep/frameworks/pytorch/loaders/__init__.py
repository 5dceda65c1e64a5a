"""Resumes torch DataLoaders in the middle of an epoch. Start at ``replay``."""
