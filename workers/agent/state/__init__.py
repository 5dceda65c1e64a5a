"""An agent's work on training state: it protects, saves and fetches snapshots."""
