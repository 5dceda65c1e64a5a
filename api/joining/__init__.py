"""How a machine joins the built-in cluster: the token, both sides of the checks, and what the machine remembers."""
