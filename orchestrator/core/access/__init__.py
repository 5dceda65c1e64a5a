"""PURE: what users may do, how much they may occupy, and whose jobs stay apart."""
