"""Turns records into the answers of the REST API. Their types are in ``keepstep.client.answers``."""
