"""The Lightning callback ``KeepStep``: it resumes ``Trainer.fit`` bit for bit, and ends the script
when the job is stopped.

A fit that it cannot snapshot trains as it would alone, and resumes from Lightning's own
checkpoints.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from keepstep.common.progress import PROGRESS
from keepstep.integrations.lightning.fallback import CheckpointFit
from keepstep.integrations.lightning.import_names import callback_bases, describe_mismatch
from keepstep.integrations.trainers.auto_callback import is_added_callback, is_left_to_script
from keepstep.integrations.trainers.hyperparameters import describe_lightning
from keepstep.integrations.trainers.support import TrainerPatches, Unsupported, is_in_job
from keepstep.patches.patch import PatchMismatch

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_UPGRADE = "Use Lightning 2.5 or newer with torch 2.6 or newer, and the newest KeepStep"
_import_error = ""
try:
    from keepstep.integrations.lightning.snapshot_fit import SnapshotFit
except Exception as error:  # it needs far more of torch than the fallback does
    _import_error = repr(error)


class KeepStep(*callback_bases()):  # type: ignore[misc]
    """The Lightning callback that saves and restores training.

    ``Trainer(callbacks=[KeepStep()])``.

    ``parts`` are further objects to save, as in ``run.restore``. Does nothing outside a job.
    """

    def __init__(self, **parts: Any) -> None:
        # The script may have imported Lightning's other name meanwhile.
        KeepStep.__bases__ = callback_bases()
        self._parts = parts
        self._fit: SnapshotFit | None = None
        self._fallback: CheckpointFit | None = None

    def setup(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        """Prepare snapshots for this fit. If it cannot have any, let the fallback take over.

        The fallback resumes from Lightning's own checkpoints. We always create it, because a
        snapshot may also fail later.
        """
        if stage != "fit" or not is_in_job():
            return
        self._fit = None
        self._fallback = None
        # This also removes the patches of an earlier fit, so do it before we may return.
        patches = TrainerPatches(trainer)
        # KeepStep has added this callback automatically, but the script makes KeepStep's calls
        # itself.
        if self._is_left_to_script():
            return
        # A script may run several fits, as in a hyperparameter search. After a restart, these
        # hashes identify this one.
        hyperparameters = describe_lightning(module, has_callback=not is_added_callback(self))
        fallback = CheckpointFit(trainer, patches, hyperparameters)
        self._fallback = fallback
        # If the fit had no snapshots before the restart, the fallback has taken over in its
        # constructor, and ``refusal`` says why.
        if fallback.refusal:
            return
        try:
            if _import_error:
                raise Unsupported(
                    f"KeepStep cannot load its code for snapshots: {_import_error}", _UPGRADE
                )
            self._fit = SnapshotFit(
                trainer, self._parts, patches, fallback, self._is_left_to_script
            )
        except Unsupported as refusal:
            fallback.take_over(refusal)
        except PatchMismatch as mismatch:
            fallback.take_over(Unsupported(describe_mismatch(trainer, mismatch), _UPGRADE))

    def teardown(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        if stage == "fit":  # the script may keep or pickle this callback
            self._fit = None
            self._fallback = None

    def _is_left_to_script(self) -> bool:
        """Whether KeepStep has added this callback to a fit that the script protects by itself."""
        return is_added_callback(self) and is_left_to_script()

    def on_train_start(self, *_: Any) -> None:
        if self._fallback is not None and self._fit is None and not self._is_left_to_script():
            # The Tuner's searches never get here, so they do not lower the job's protection.
            self._fallback.announce()

    def on_train_batch_start(self, *_: Any) -> None:
        if self._fallback is not None:
            self._fallback.note_logs()

    def on_train_batch_end(
        self, trainer: Trainer, module: LightningModule, outputs: Any, *_: Any
    ) -> None:
        if self._fit is not None:
            self._fit.end_batch(outputs)

    def on_train_end(self, *_: Any) -> None:
        if self._fallback is not None:
            self._fallback.note_logs()

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        PROGRESS.show()

    on_test_batch_end = on_predict_batch_end = on_validation_batch_end
