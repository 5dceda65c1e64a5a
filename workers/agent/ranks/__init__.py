"""Starts and watches the rank processes of one node. Start with ``processes``."""
