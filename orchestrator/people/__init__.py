"""Use cases about users, tokens, projects and the audit log."""
