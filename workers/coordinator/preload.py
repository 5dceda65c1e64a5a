"""The slow part of becoming an agent or a coordinator.

A node's worker template imports this, or else each new worker of Ray. All forks of a template share
what these imports compute. So keep ids, keys and the state of the node out of module variables.
"""

import argparse  # noqa: F401
import gc

from fsspec import config

# Ray imports this and argparse when a worker connects.
from ray._common.usage import usage_lib  # noqa: F401
from ray._private.worker import global_worker

import workers.coordinator.actor  # noqa: F401


def renew() -> None:
    """Read fsspec's files again in a new fork of the template. They may have a newer login."""
    config.conf.clear()
    config.set_conf_files(config.conf_dir, config.conf)
    config.set_conf_env(config.conf)


global_worker.get_serialization_context()  # imports pydantic and pyarrow
gc.freeze()  # or each full collection would scan all modules again
