"""Goes on the PYTHONPATH of ranks, so it holds nothing but ``sitecustomize``."""
