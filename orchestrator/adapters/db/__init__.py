"""The database: SQLite or PostgreSQL.

Start with ``tables`` and ``store``.
"""
