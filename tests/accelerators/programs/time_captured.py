"""Times one wait while the stream captures a CUDA graph, and one afterwards."""

import torch

import keepstep
from keepstep.common.stopwatch import COMMUNICATION, STOPWATCH
from keepstep.frameworks.pytorch.timing import DeviceTimer
from tests.accelerators.counters import switch

timer = DeviceTimer(keepstep.start().device)
torch.ones(1, device="cuda")
STOPWATCH.finish_step()
for capturing in (1, 0):
    switch("capturing", capturing)
    timer.start()
    timer.stop()
    print(f"capturing={capturing}", STOPWATCH.finish_step()[COMMUNICATION] > 0)
