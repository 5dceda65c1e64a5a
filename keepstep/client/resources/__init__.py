"""The methods of ``Client`` for nodes, accounts and targets."""
