"""Asks for a trace, as the agent would, and makes enough steps for it."""

import os
from pathlib import Path

import torch

import keepstep
from keepstep.protocol.node_files import NodeFiles
from keepstep.protocol.status_page import StatusPage

run, files = keepstep.start(), NodeFiles(Path(os.environ["KEEPSTEP_SHM"]))
files.trace(0).mkdir(parents=True)
StatusPage.open(files.status_page(0)).trace_request = True
for _ in range(7):
    run.step(loss=torch.ones(4, device=run.device).sum())
