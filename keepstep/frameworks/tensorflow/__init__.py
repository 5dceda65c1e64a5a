"""TensorFlow, its strategies, and the variables of Keras. Start at ``adapter``."""
