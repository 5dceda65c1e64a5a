"""PURE: checks that the training state is valid, and rolls back if it is not.

That covers NaN, replicas that differ, and resumes that are not exact.
"""
