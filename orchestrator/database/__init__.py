"""What the stores of all features share: connections, tables and rows, in SQLite or PostgreSQL.

Start with ``tables``.
"""
