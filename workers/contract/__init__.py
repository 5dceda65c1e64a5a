"""The messages between server, coordinator, agents and monitors. Start with ``messages``."""
