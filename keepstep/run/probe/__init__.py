"""``python -m keepstep.run.probe``: a job that measures what its nodes offer, for
``keepstep study preflight``.
"""
