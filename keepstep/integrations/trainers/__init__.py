"""What the callbacks for Lightning, transformers and Keras share. Start at ``training``."""
