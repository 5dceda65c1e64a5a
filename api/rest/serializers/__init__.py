"""Turns records into the responses of the REST API. Their types are in ``keepstep.schemas``."""
