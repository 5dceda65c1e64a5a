"""What operators can do with nodes, and the nodes' part of each reconciler pass."""
