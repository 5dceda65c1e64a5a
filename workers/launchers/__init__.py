"""Starts, finds and ends the launchers of a node, for its agents and its monitor.

The launcher's own program is in ``keepstep.launcher``. Start with ``launcher_link``.
"""
