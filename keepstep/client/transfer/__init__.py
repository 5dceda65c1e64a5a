"""Downloads a job's files."""
