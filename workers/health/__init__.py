"""The node monitor: probes read signals, and rules turn them into node conditions.

Start with ``monitor``. Ray sends that actor to nodes of the last release by name. So its
methods, even private ones, and the classes that they exchange keep their names and paths.
"""
