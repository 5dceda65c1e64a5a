"""The names of the ledger's rows, for commands and pages alike."""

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
}
