"""Studies: client programs that answer one question about a job with short runs of it, its trials.

``runner`` talks to the server. Each study is a pure module with two functions: ``plan_trials``
returns the specs of all trials that it may need, and ``conclude`` runs them and returns findings.
"""
