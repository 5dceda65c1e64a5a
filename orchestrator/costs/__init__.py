"""Where the time and the money of jobs went, and the limits on it."""
