"""PURE: how much a user may occupy, and whose jobs stay apart."""
