"""The agent: the Ray actor that carries out orders on one node of a group.

Start with ``actor``.
"""
