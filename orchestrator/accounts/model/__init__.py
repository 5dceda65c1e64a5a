"""PURE: users, roles and projects."""
