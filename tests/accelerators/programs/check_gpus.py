"""Runs the node's active checks with small tensors, as one rank of an all-reduce."""

import os
import sys

import simulated_device

from workers.health.checks import torch_checks
from workers.health.checks.known_results import CheckFailedError, CheckOptions

torch_checks.BATCH = torch_checks.GPU_MB = 1
rank, port = int(os.environ["RANK"]), int(sys.argv[1])
print("sum=", torch_checks.all_reduce(("127.0.0.1", port), rank, 2, "127.0.0.1", rank, 120, False)["message"])
print("kernels=", simulated_device.counts["kernels"])
try:
    print("gpus=", torch_checks.check_gpus(CheckOptions(gpus=2, corrupt=rank == 1))["message"])
except CheckFailedError as error:
    print("gpus=", error)
