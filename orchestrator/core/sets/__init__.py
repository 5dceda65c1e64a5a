"""Sets of jobs: sweeps and studies. A set is a job without attempts, and a pure rule decides about its members.

``rule`` has what all sets share. ``sweep`` and ``orchestrator.core.studies`` decide which members run.
"""
