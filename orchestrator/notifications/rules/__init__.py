"""PURE: which changes cause a notification, and who receives it."""
