"""PURE: completes and checks a new job: its defaults, its framework and its script."""
