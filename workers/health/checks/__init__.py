"""Active checks give a node work with a known result. Start with ``suite``."""
