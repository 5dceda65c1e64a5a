"""Users, tokens and projects, and what each may do. Start with ``principal``."""
