"""The REST API and its OpenAPI description. Start with ``routes.jobs``."""
