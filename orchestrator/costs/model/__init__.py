"""PURE: periods in which jobs held nodes, and cost limits."""
