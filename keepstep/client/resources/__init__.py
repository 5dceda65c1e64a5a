"""The methods of ``Client`` for nodes, accounts, receivers and uploads."""
