"""An agent's work on training state: it protects, saves, fetches and inherits snapshots."""
