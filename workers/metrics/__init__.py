"""The history of the metrics that a script passes to ``run.step``, and checks of its loss.

``recorder`` writes the history, and ``history`` reads it.
"""
