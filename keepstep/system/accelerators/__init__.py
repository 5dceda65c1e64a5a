"""What KeepStep knows about each kind of accelerator. Start at ``vendors``.

Importing this package loads no framework.
"""
