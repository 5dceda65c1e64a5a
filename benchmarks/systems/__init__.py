"""The systems under test, in the order of the tables. KeepStep comes first, because ratios refer to it."""

from systems.keepstep import KeepStep
from systems.ray_train import RayTrain
from systems.system import System
from systems.torchrun import Torchrun

EVERY_STEP = {"every_steps": 500, "snapshot_every_steps": 1}

SYSTEMS: dict[str, System] = {
    "api": KeepStep("KeepStep, with the API", "four_lines.py", EVERY_STEP),
    "plain": KeepStep("KeepStep, torchrun's script", "plain.py", EVERY_STEP),
    "torchrun": Torchrun(),
    "ray": RayTrain(every=20),
}
# For kills of whole nodes. torchrun has no way to get another node.
LOSING_NODES: dict[str, System] = {
    "api": KeepStep("KeepStep, a spare node", "four_lines.py", EVERY_STEP, extra_node="spare"),
    "free": KeepStep("KeepStep, a free node", "four_lines.py", EVERY_STEP, extra_node="free"),
    "ray": RayTrain(every=20, loses_nodes=True),
}
