"""Keeps strangers out of PyTorch's process groups, also in scripts that never import KeepStep. Importing this module installs the hook.

Each gloo group opens a port, and takes whoever connects first for the rank that it expects. The group sends nothing before the script gets
it, so that is the moment to check. PyTorch has no public hook for this.
"""

from __future__ import annotations

import torch.distributed as dist

from keepstep.rank.strangers import cutting_strangers

if dist.is_available():
    _c10d = dist.distributed_c10d
    _c10d._new_process_group_helper = cutting_strangers("the port of a process group")(_c10d._new_process_group_helper)
