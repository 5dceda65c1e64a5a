"""PyTorch. Start reading at ``adapter``."""
