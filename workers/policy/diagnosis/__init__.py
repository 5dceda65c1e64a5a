"""PURE: finds out whether ranks train, hang or have failed, and which rank is to blame.

``verdict`` explains an exit, and ``hang_proof`` proves a hang.
"""
