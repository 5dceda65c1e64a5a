"""Starts and stops Ray's own processes.

``embedded_cluster`` serves ``keepstep up``. ``ray_node`` runs one of several machines.
"""
