"""Rules about nodes: which ones take jobs, when they are checked, and when they return. PURE."""
