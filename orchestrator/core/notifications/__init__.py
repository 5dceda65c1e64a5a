"""PURE: which changes cause a notification, who receives it, and how several are batched."""
