"""PURE: the server's rules. They use no clock and no I/O. Start with ``plan``."""
