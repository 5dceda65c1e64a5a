"""The server's access to storage: code bundles, logs and checkpoints."""
