"""Prepares a node for a job, after the working directory and before the launcher."""

from __future__ import annotations

import errno

from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime


def prepare_node(preparation: PreparationContext, is_first: bool) -> PreparedRuntime:
    """Do all long work, and return the runtime of the ranks.

    ``is_first``: of the nodes. Raises CannotPrepare, OSError, errors of storage. Calling it again
    after a failure repeats only what is missing.
    """
    with preparation.working():
        try:
            runtime = _runtime(preparation, is_first)
            _inputs(preparation, is_first)
            return runtime
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise preparation.disk_full() from error
            raise


def _inputs(preparation: PreparationContext, is_first: bool) -> None:
    if preparation.spec.inputs:
        from workers.preparation.inputs import prepare_inputs

        prepare_inputs(preparation, is_first)


def _runtime(preparation: PreparationContext, is_first: bool) -> PreparedRuntime:
    wanted = preparation.spec.runtime
    if wanted is None:
        return NODE_RUNTIME
    # Most jobs need none of its imports.
    from workers.preparation.environment import prepare_runtime

    try:
        return prepare_runtime(preparation, wanted, is_first)
    except UnusableJob as error:
        # Other nodes have built it, so the job is not at fault.
        if preparation.spec.first_generation > 0:
            raise CannotPrepare(str(error)) from error
        raise
