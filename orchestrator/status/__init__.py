"""The answer to "must I act?": what needs a person, what was handled, and who holds the GPUs."""
