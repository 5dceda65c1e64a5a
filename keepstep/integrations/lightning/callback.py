"""The Lightning callback ``KeepStep``: it resumes ``Trainer.fit`` bit for bit, and ends the script
when the job is stopped.

A fit that it cannot snapshot trains as it would alone, and resumes from Lightning's own
checkpoints.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from keepstep.common.stopwatch import PROGRESS
from keepstep.integrations.lightning.fallback import FitFallback
from keepstep.integrations.lightning.import_names import callback_bases, describe_mismatch
from keepstep.integrations.trainers.entry import (
    TrainerPatches,
    Unsupported,
    describe_lightning,
    is_added_callback,
    is_in_job,
    is_left_to_script,
)
from keepstep.patches.patch import PatchMismatch
from keepstep.protocol.report import ProtectionReport
from keepstep.run.stages.caller import find_caller
from keepstep.run.step_down import step_down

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
        self._fallback: FitFallback | None = None
        self._obstacle: ProtectionReport | None = None  # why this fit gets no snapshots

    def setup(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        """Prepare snapshots for this fit. Without a saved state, let the fallback resume it."""
        if stage != "fit" or not is_in_job():
            return
        self.teardown(trainer, module, stage)
        # This also removes the patches of an earlier fit, so do it before we may return.
        patches = TrainerPatches(trainer)
        # KeepStep has added this callback automatically, but the script makes KeepStep's calls
        # itself.
        if self._is_left_to_script():
            return
        fallback = FitFallback(trainer, patches, find_caller(describe_lightning(module)))
        self._fallback = fallback
        try:
            if _import_error:
                raise Unsupported(
                    f"KeepStep cannot load its code for snapshots: {_import_error}", _UPGRADE
                )
            self._fit = SnapshotFit(
                trainer, self._parts, patches, fallback, is_added_callback(self)
            )
        except Unsupported as refusal:
            self._obstacle = refusal.report
        except PatchMismatch as mismatch:
            self._obstacle = Unsupported(describe_mismatch(trainer, mismatch), _UPGRADE).report
        if not (self._fit and self._fit.saved_steps):
            fallback.resume()

    def teardown(self, trainer: Trainer, module: LightningModule, stage: str) -> None:
        if stage == "fit":  # the script may keep or pickle this callback
            self._fit = None
            self._fallback = None
            self._obstacle = None

    def _is_left_to_script(self) -> bool:
        """Whether KeepStep has added this callback to a fit that the script protects by itself."""
        return is_added_callback(self) and is_left_to_script()

    def on_train_start(self, *_: Any) -> None:
        # The Tuner's searches never get here, so they do not lower the job's protection.
        if self._fallback and self._obstacle and not self._is_left_to_script():
            step_down(self._fallback.take_over(self._obstacle), self._fallback.caller)

    def on_train_batch_end(
        self, trainer: Trainer, module: LightningModule, outputs: Any, *_: Any
    ) -> None:
        if self._fit is not None:
            self._fit.end_batch(outputs)

    def on_train_end(self, *_: Any) -> None:
        if self._fallback is not None:
            self._fallback.checkpoints.finish()

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        PROGRESS.show()

    on_test_batch_end = on_predict_batch_end = on_validation_batch_end
