"""What commands and pages call the buckets of the ledger."""

BUCKETS = {
    "productive": "training new steps",
    "data_wait": "waiting for data",
    "communication": "waiting for other ranks",
    "checkpoint": "saving state",
    "between_steps": "work between steps",
    "recovery": "recovering from failures",
    "repeated_steps": "repeating lost steps",
    "moving": "moving to other nodes",
    "preparing": "preparing the nodes",
    "startup": "starting",
    "first_step": "first step, compiling",
    "ending": "ending",
    "unmeasured": "no steps reported",
    "spare": "spare nodes",
    "idle_gpus": "holding idle GPUs",
}
# The buckets that count seconds. The other two have only a cost.
TIMED = tuple(name for name in BUCKETS if name not in ("spare", "idle_gpus"))
