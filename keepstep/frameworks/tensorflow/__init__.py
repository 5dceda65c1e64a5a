"""TensorFlow and Keras. Start reading at ``adapter``."""
