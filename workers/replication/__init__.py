"""Moves training state between nodes, and protects it with copies and parity.

Start with ``round_rules``. ``parity`` computes parity, and ``parity_rebuild`` uses it.
"""
