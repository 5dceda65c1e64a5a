"""The agent: the Ray actor that carries out orders on one node of a group.

Start with ``actor``. ``copy_holder`` and ``warm_up`` are the actors for nodes without ranks.
"""
