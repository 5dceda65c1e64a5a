"""PURE: completes and checks a new job: its defaults, its script and the data it needs."""
