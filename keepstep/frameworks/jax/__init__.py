"""JAX, Flax and Optax. Start at ``adapter``."""
