"""Prepares a node for a job, after the working directory and before the launcher."""

import errno

from workers.preparation.context import CannotPrepare, PreparationContext, UnusableJob
from workers.preparation.runtime import NODE_RUNTIME, PreparedRuntime


def prepare_node(preparation: PreparationContext, is_first: bool) -> PreparedRuntime:
    """Build the job's runtime and get its inputs. Return the runtime.

    ``is_first``: this is the job's first node. Raises CannotPrepare, OSError, errors of storage.
    Calling it again after a failure repeats only what is missing.
    """
    with preparation.working():
        try:
            runtime = _prepare_runtime(preparation, is_first)
            if preparation.spec.inputs:
                # Imported late, because most jobs have no inputs.
                from workers.preparation.inputs import prepare_inputs

                prepare_inputs(preparation, is_first)
            return runtime
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise preparation.handle_full_disk() from error
            raise


def _prepare_runtime(preparation: PreparationContext, is_first: bool) -> PreparedRuntime:
    """Return the job's own runtime, built if needed, or the node's if the job asks for none."""
    wanted = preparation.spec.runtime
    if wanted is None:
        return NODE_RUNTIME
    # Imported late, because most jobs have no runtime of their own.
    from workers.preparation.environment import prepare_runtime

    try:
        return prepare_runtime(preparation, wanted, is_first)
    except UnusableJob as error:
        # UnusableJob blames the job, and CannotPrepare only this node. If the job has run before,
        # its runtime has been built once, so the job is not at fault.
        if preparation.spec.first_generation > 0:
            raise CannotPrepare(str(error)) from error
        raise
