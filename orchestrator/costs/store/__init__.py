"""The ledger, cost limits and idle GPUs in SQL."""
