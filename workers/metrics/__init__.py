"""The history of the metrics that a script passes to ``run.step``."""
