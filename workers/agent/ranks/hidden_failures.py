"""Finds the failures that a rank's exit code 0 may hide, apart from that of its last training."""

import contextlib
from dataclasses import dataclass
from pathlib import Path

from keepstep.protocol.node_files import NodeFiles, read_rank_file, read_rank_json
from keepstep.protocol.report import ErrorReport
from workers.contract.messages import RankReport


@dataclass(frozen=True)
class _Stages:
    """The fields that we need of a rank's ``StageHandover``."""

    generation: int
    unproven_guess: str


def find_hidden_failure(shm: Path, rank: RankReport, tail: str) -> ErrorReport | None:
    """Return why a rank that has exited with code 0 has failed. ``tail`` is its last output."""
    files = NodeFiles(shm)
    # A training that has got another's state may end without a step, so it raises no error itself.
    with contextlib.suppress(OSError, ValueError):
        stages = read_rank_json(files.stages(rank.rank), _Stages)
        if stages.generation == rank.generation and stages.unproven_guess:
            return ErrorReport("AmbiguousStage", stages.unproven_guess, "", "at the script's end")
    with contextlib.suppress(OSError, ValueError):
        header, codes = read_rank_file(files.last_program(rank.rank)).split(b"\n", 1)
        is_tested, is_in_background, name = header.split(b" ", 2)
        has_failed = any(codes) or not (codes or int(is_in_background))
        # Without steps, it may be the training that has crashed, whatever the script does next.
        if has_failed and not (int(is_tested) and (rank.step or rank.restored)):
            how = f"failed with code {max(codes)}" if codes else "was killed"
            message = (
                f"the shell script returned 0, but its last Python program {how}: "
                f"{name.decode(errors='replace')[:100]}. Its error is in the log. "
                "If it may fail, put `|| true` after it"
            )
            return ErrorReport("ProgramFailed", message, tail, "below the shell")
    return None
