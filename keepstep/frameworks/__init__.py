"""One folder per framework, and what they share. ``registry`` lists them."""
