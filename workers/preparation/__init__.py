"""What a node makes before a job's ranks can start, and keeps for the next job."""
