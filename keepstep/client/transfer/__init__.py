"""Uploads data to the server, and downloads a job's files."""
