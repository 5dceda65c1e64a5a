"""Creates and watches PyTorch's process groups. Start at ``process_groups``."""
