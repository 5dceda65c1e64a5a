"""PURE: what a group does about a failure, until it trains again or gives up.

Read ``on_failure``, ``budget``, ``node_replacement`` and ``restore_choice``, in this order.
"""
