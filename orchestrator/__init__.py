"""The control plane: it queues jobs, places them on nodes, and recovers lost attempts.

``services`` save what users want, ``core`` decides, and ``loop`` acts through ``adapters``.
``bootstrap`` assembles them.
"""
