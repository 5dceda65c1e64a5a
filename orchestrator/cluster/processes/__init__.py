"""Starts and stops Ray's own processes.

``embedded_cluster`` serves ``keepstep up``. ``node_supervisor`` starts every node.
"""
