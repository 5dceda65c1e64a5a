"""What the callbacks for Lightning and transformers share. Start reading at ``training``."""
