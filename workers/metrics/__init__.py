"""The history of the metrics that a script passes to ``run.step``.

``recorder`` writes the history, and ``history`` reads it.
"""
