"""The database: SQLite for one server, PostgreSQL for several.

Start with ``tables`` and ``store``.
"""
