"""Jobs in SQL. Start with ``sql_store``, which also holds the stores of the other features."""
