"""PURE: takes one job from state to state, attempt by attempt. Start with ``transitions``."""
