"""The operations behind the API, and what they share with the control loops.

A service checks and saves what a user wants. ``orchestrator.loop`` carries it out.
"""
