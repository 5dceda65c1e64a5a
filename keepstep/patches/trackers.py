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
WRITER_FOLDER = LibraryPatch(
    "tensorboard.writer_folder",
    "keep the folder of a SummaryWriter after a restart",
    {"SummaryWriter": "__init__"},
    optional=True,
)
TRAINER_FOLDER = LibraryPatch(
    "transformers.tensorboard_folder",
    "keep the Trainer's folder for TensorBoard after a restart",
    {
        "TensorBoardCallback": "on_train_begin",
        "transformers/integrations/integration_utils.py": "logging_dir",
    },
    optional=True,
)
LOGGER_VERSION = LibraryPatch(
    "lightning.tensorboard_version",
    "keep the version of a TensorBoardLogger after a restart",
    {"TensorBoardLogger": "_get_next_version"},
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
