"""Gets saved notices to the targets that operators set. ``orchestrator.core.notices`` decides what is reported."""
