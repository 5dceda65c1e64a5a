"""Keeps a job in one run of an experiment tracker through its restarts. Start at ``identity``."""
