"""The SQL that reads and writes each kind of record."""
