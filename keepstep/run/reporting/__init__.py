"""What a rank tells its agent: steps, metrics, errors and profiles. Start at ``reporter``."""
