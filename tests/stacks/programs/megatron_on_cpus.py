"""Megatron-Core asks for CUDA by name. After this import, it gets the CPU instead."""

import torch


class CudaIsCpu(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), options=None):
        options = options or {}
        if options.get("device") == "cuda":
            options["device"] = "cpu"
        if function is torch.Tensor.cuda:
            return args[0]
        result = function(*args, **options)
        return result.replace("torch.", "torch.cuda.") if function is torch.Tensor.type and isinstance(result, str) else result


torch.cuda.current_device = lambda: "cpu"
torch.cuda.synchronize = lambda *_: None
torch.cuda.current_stream = torch.cpu.current_stream
CudaIsCpu().__enter__()
