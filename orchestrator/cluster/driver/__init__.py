"""The driver: the process that talks to Ray for the server. Start with ``program``."""
