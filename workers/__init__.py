"""Everything that supervises training processes on the nodes of a cluster.

A ``coordinator`` decides with ``policy``, and gives orders to one ``agent`` per node.
"""
