"""What a rank tells its agent: steps, metrics and errors. Start at ``reporter``."""
