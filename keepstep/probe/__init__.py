"""``python -m keepstep.probe``: a job that measures what its nodes offer, for
``keepstep study preflight``.
"""
