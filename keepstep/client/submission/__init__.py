"""Reads a job file, and packs its code into a bundle. Start at ``job_file``."""
