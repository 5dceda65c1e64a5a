"""PURE: what the rules take and return: a ``group``, an ``observation``, and ``actions``."""
