"""Training state between nodes: where it is, how it travels, and how parity protects it."""
