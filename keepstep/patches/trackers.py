"""The patches for experiment trackers and loggers. Training resumes exactly without any of them."""

from keepstep.patches.patch import LibraryPatch

WANDB_RUN = LibraryPatch(
    "wandb.run", "continue the W&B run after a restart", {"module": "init"}, optional=True
)
WANDB_CONFIG = LibraryPatch(
    "wandb.config",
    "let a restart change the config of its W&B run",
    {"Config": "update(d, allow_val_change) __setitem__"},
    optional=True,
)
MLFLOW_RUN = LibraryPatch(
    "mlflow.run",
    "continue the MLflow run after a restart",
    {"MlflowClient": "create_run log_param log_batch"},
    optional=True,
)
CSV_HISTORY = LibraryPatch(
    "lightning.csv_history",
    "keep the rows of a CSVLogger after a restart",
    {
        "ExperimentWriter": (
            "__init__ log_metrics save NAME_METRICS_FILE metrics metrics_keys metrics_file_path"
        )
    },
    optional=True,
)
