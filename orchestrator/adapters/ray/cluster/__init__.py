"""Starts and stops Ray's own processes.

``embedded_cluster`` serves ``keepstep up``. ``network_node`` runs one of several machines.
"""
