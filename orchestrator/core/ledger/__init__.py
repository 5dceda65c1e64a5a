"""Where the time and the money of jobs went. PURE."""
