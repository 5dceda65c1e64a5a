"""What users can do with jobs: submit, inspect, cancel, retry. Start with ``service``."""
