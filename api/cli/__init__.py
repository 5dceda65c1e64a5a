"""The commands that need the server's packages. The others are in ``keepstep.cli``."""
