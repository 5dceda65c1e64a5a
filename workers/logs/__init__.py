"""Captures, masks, stores and limits the output of ranks. Start with ``capture``."""
