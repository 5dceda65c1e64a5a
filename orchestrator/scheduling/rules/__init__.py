"""PURE: the gang scheduler. Start with ``scheduler``.

It knows nothing about attempts or Ray, so traces and property tests run through the same code as
a cluster. ``queue`` turns jobs and nodes into its input, and ``grants`` applies its result.
"""
