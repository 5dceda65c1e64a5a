"""Everything that crosses between a node's agent and a job.

The job's interpreter may have another installation of KeepStep. Start at ``rank_config``.
"""

# Raise it with every change that the other side would misread: of a message, a variable, or a file
# in shared memory.
VERSION = 5


class ProtocolVersionError(ValueError):
    """The other side speaks protocol version ``theirs``."""

    def __init__(self, theirs: int) -> None:
        super().__init__(f"the other side speaks protocol version {theirs}, not {VERSION}")
        self.theirs = theirs


def describe_version_mismatch(agent: int, job: int) -> str:
    return (
        f"KeepStep on the node speaks protocol version {agent}, "
        f"but KeepStep in the job's Python speaks version {job}, so no rank can start. "
        "Install the same version of keepstep in both"
    )
