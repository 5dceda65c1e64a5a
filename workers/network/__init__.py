"""A node's network: its interfaces, its free ports, and the links to its neighbors."""
