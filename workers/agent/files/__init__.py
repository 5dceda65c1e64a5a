"""An agent's work on the files and folders of its job. Start with ``job_files``."""
