"""Finds the batch that training has reached, when something fetches batches early. Start reading at ``feed``."""
