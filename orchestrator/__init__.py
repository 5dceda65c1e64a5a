"""The control plane: it queues jobs, places them on nodes, and recovers lost attempts.

Most folders are features. In each, ``model`` has the values and ``rules`` decides, both without a
clock or I/O. ``store`` has the SQL, and ``service`` what routes and loops call. ``bootstrap``
assembles them. ``cluster``, ``database`` and ``storage`` serve all features.
"""
