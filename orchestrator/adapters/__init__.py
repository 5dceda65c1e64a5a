"""Connects the server to its database, Ray, storage and mail. See ``orchestrator.ports``."""
