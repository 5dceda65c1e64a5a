"""Ray imports this in each new worker. It does the slow part of becoming an agent or a coordinator while the worker is still idle."""

import gc

import fsspec  # noqa: F401
from ray._private.worker import global_worker

import workers.coordinator.actor  # noqa: F401

global_worker.get_serialization_context()  # imports pydantic and pyarrow
gc.freeze()  # or each full collection would scan all modules again
