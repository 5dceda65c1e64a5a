"""Starts a job's launcher on a node, and builds the variables of its ranks.

The launcher's own program is in ``keepstep.launcher``. Start with ``launcher_link``.
"""
