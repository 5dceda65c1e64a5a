"""One folder per framework, and what they share. Start at ``registry``, which lists them."""
