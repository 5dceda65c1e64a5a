"""PURE: the sentences of the status. Notifications use the same ones."""
