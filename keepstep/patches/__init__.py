"""The registry of all that KeepStep changes in other libraries, and of the private names that it uses there.

``patch`` has the mechanism. Each other module is a table of ``Patch`` constants for one library, and imports no framework.
"""
