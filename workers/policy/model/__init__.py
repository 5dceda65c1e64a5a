"""PURE: what the rules take and return: a ``group``, its ``states``, observations and actions."""
