"""PURE: every decision about a job. Start with ``plan``."""
