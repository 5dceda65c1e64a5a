"""PURE: which nodes take jobs, and when they are checked or cordoned. Start with ``plan``."""
