"""What users can do with jobs: submit, inspect, cancel, retry. Start with ``service``.

A service checks and saves what a user wants. The loop carries it out.
"""
