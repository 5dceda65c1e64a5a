"""A node's launcher, which forks ranks in the job's interpreter. Start at ``launcher``.

It needs only NumPy, xxhash and the framework.
"""
