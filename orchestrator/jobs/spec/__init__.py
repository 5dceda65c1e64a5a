"""PURE: the job spec, with its sections, limits and error messages. Start with ``job_spec``."""
