"""Reports a rank's protection to its agent, and refuses a level below the job's minimum.

A rank writes a report only while it has less than snapshots. A "trainer" is the training loop of
Keras, Lightning or Transformers.
"""

from __future__ import annotations

import contextlib
import json
import threading
from dataclasses import asdict

from keepstep.protocol.node_files import NodeFiles, write_atomically
from keepstep.protocol.rank_config import RankConfig, read_environment
from keepstep.protocol.report import ProtectionReport, RankPhase
from keepstep.protocol.status_page import StatusPage, StatusView

# Loaded only with PyTorch.
STEP_COUNTER_MODULE = "keepstep.frameworks.pytorch.step_counter"
# Name of the attached state of a stage that comes after a training without snapshots.
FOLLOWS_STEP_DOWN = "follows_step_down"
# The kernel's ids of the threads that run a training without snapshots, while the status page shows
# another training.
unprotected_thread_ids: set[int] = set()


class ProtectionTooLow(Exception):
    """The job demands more protection than this training gets."""


def open_status_page(config: RankConfig) -> contextlib.closing[StatusPage]:
    assert config.shm is not None
    return contextlib.closing(
        StatusPage.open(NodeFiles(config.shm).status_page(config.position.rank))
    )


def is_reporting(status: StatusView) -> bool:
    """Return whether the status page belongs to a training that reports steps and has not ended."""
    return status.reports_steps and status.phase is not RankPhase.DONE


def publish_protection(config: RankConfig, report: ProtectionReport) -> None:
    """Write the rank's protection report to shared memory, where its agent reads it.

    Raises ProtectionTooLow if the level is below the job's minimum. The job then ends even if the
    script catches that.
    """
    assert config.shm is not None
    with contextlib.suppress(OSError):  # full shared memory must not end training
        write_atomically(
            NodeFiles(config.shm).protection(config.position.rank),
            json.dumps(asdict(report)).encode(),
        )
    if report.level.is_below(config.min_protection):
        raise ProtectionTooLow(report.describe_refusal(config.min_protection))


def withdraw_protection(config: RankConfig) -> bool:
    """Take back the last report, because snapshots begin. Return whether there was one."""
    assert config.shm is not None
    try:
        NodeFiles(config.shm).protection(config.position.rank).unlink()
    except OSError:
        return False
    return True


def require_protection(report: ProtectionReport) -> None:
    """Enforce the job's minimum protection for a training that KeepStep does not know yet.

    That is a training that has neither called ``run.restore`` nor reported a lower level.
    ``report`` describes the level that it gets. Raises ProtectionTooLow.
    """
    config = read_environment()
    # There is no minimum outside a job. A thread in ``unprotected_thread_ids`` has already reported
    # the level of its training.
    if config.shm is None or threading.get_native_id() in unprotected_thread_ids:
        return
    files = NodeFiles(config.shm)
    rank = config.position.rank
    with contextlib.suppress(OSError, ValueError), open_status_page(config) as status_page:
        status = status_page.read()
        has_reported_level = files.protection(rank).exists()
        has_restored = is_reporting(status) and status.restored_at
        # A report or a restore shows that KeepStep knows this training. But if a trainer has
        # returned since, they belong to that trainer, and this training is a new one. If the page
        # shows this very thread, they belong to an earlier program of the job's shell script.
        is_known = has_reported_level or has_restored
        if is_known and not (status.has_left_trainer or status.thread == threading.get_native_id()):
            return
        # After an earlier training, the job still shows that training's steps and level. So detach
        # the status page, which tells the agent to expect no more steps, and publish the new level
        # even if it meets the minimum. Publishing raises if it does not.
        follows_training = status.has_left_trainer or status.phase is RankPhase.DONE
        if follows_training:
            status_page.detach()
        if follows_training or is_known or report.level.is_below(config.min_protection):
            publish_protection(config, report)
