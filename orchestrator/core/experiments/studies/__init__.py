"""PURE: studies run short trials that answer one question about a job. Start with ``rule``."""
