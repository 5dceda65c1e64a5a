"""Studies: short trials that answer one question about a job. Each is a pure function from its ended trials to its findings."""
