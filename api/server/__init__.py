"""Assembles the HTTP application in ``app``, and runs it in ``serve``."""
