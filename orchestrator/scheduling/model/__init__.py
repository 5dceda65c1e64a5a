"""PURE: what the scheduler knows about jobs, saves with them, and answers."""
