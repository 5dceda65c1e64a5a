"""PURE: the gang scheduler. Start with ``scheduler``. ``victims`` chooses whom to preempt.

It knows nothing about attempts or Ray, so traces and property tests run through the same
code as a cluster.
"""
