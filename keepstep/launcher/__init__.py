"""Runs in the job's interpreter: a node's launcher and the ranks forked from it. Needs only NumPy, xxhash and the framework."""
