"""With this folder on PYTHONPATH, torchtitan accepts a CPU as its accelerator."""

import sys
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch.distributed.fsdp import FSDPModule

torch._utils._get_available_device_type = lambda: "cpu"
torch.cpu.get_device_name = lambda *_: "cpu"
torch.cpu.get_device_properties = lambda *_: SimpleNamespace(total_memory=2**34)
torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = torch.cpu.memory_stats = lambda *_: {}
barrier, divide = dist.barrier, FSDPModule.set_gradient_divide_factor
dist.barrier = lambda *args, device_ids=None, **options: barrier(*args, **options)
FSDPModule.set_gradient_divide_factor = lambda self, factor: (divide(self, factor), self.set_force_sum_reduction_for_comms(True))
sys.modules["tensorboard.compat.notf"] = type(sys)("notf")  # to do without TensorFlow
