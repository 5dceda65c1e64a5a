"""PyTorch, with DDP, FSDP and DeepSpeed. Start at ``adapter``."""
