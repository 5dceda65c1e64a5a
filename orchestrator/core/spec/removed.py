"""Fields that the job spec had in 0.3, and what to do instead. PURE."""

# By dotted name. A migration removes the same fields from stored specs.
REMEDY_BY_REMOVED_FIELD: dict[str, str] = {}
