"""The node monitor: probes read signals, and rules turn them into node conditions.

Start with ``monitor``.
"""
