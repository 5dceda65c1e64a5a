"""Jobs, from the spec to the end. Start with ``loop.reconciler`` and ``rules.plan``."""
