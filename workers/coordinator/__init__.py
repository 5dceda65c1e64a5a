"""The coordinator: the Ray actor that leads the agents of one attempt.

It observes and acts, and ``workers.policy`` decides. Start with ``actor``.
"""
