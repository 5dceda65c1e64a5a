"""Fields that the job spec had in 0.3, and what to do instead. PURE."""

# By dotted name. A migration removes the same fields from stored specs.
REMEDY_BY_REMOVED_FIELD: dict[str, str] = {
    "sweep": (
        "use `keepstep submit` or `Client.submit_sweep`, which turn a sweep into ordinary jobs. "
        "Or submit each job yourself, with `labels` and `max_parallel`"
    ),
    "study": "run `keepstep study KIND FILE`, which submits ordinary jobs",
    "trial.fingerprints": "`keepstep study resume` now reads the `verification` of an incident",
    "left_out": "remove it, or upgrade the client that has filled it in",
    "restart.keep_gb": (
        "KeepStep no longer copies a script's files. Save under new names, "
        "or forbid restarts with restart.enabled: false"
    ),
}
