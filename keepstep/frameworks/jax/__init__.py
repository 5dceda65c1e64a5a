"""JAX, Flax and Optax. Start reading at ``adapter``."""
