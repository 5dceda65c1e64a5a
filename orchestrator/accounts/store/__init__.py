"""Users, projects and the audit log in SQL."""
