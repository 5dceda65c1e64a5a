"""The server's access to storage: code bundles, logs, metrics, files and checkpoints."""
