"""The server's access to storage: code bundles, uploads, logs and checkpoints."""
