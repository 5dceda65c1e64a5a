"""The patches for Lightning, for the Hugging Face Trainer, and for experiment trackers."""

from __future__ import annotations

from keepstep.patches.patch import LibraryPatch

# -- Lightning, under both of its import names

ADD_CALLBACK = LibraryPatch(
    "lightning.add_callback", "add its callback to a trainer", {"Trainer": "fit"}
)
FIT_LOOP = LibraryPatch(
    "lightning.fit_loop",
    "take snapshots between two steps, and resume within an epoch",
    {
        "Trainer": """save_checkpoint strategy.setup validate_loop.run test_loop.run
            predict_loop.run _run_sanity_check _signal_connector.register_signal_handlers
            _checkpoint_connector.resume_start _logger_connector.log_metrics""",
        "fit_loop": """run setup_data on_run_start on_advance_start on_advance_end on_run_end
            on_iteration_done epoch_progress max_batches restarting _load_combined_loader_states
            _restart_stage""",
        "epoch_loop": (
            "reset on_run_start(data_fetcher) advance(data_fetcher) batch_progress val_loop.run "
            "_results.valid_items"
        ),
    },
)
SAVED_CONFIG = LibraryPatch(
    "lightning.saved_config",
    "let LightningCLI replace the configuration file of its first start",
    {"SaveConfigCallback": "setup", "lightning/pytorch/cli.py": "overwrite"},
    optional=True,
)
NODE_COUNT = LibraryPatch(
    "lightning.node_count",
    "lower num_nodes in a job that has shrunk",
    {
        "module": "_AcceleratorConnector._lazy_init_strategy",
        "lightning/pytorch/trainer/connectors/accelerator_connector.py": "_num_nodes_flag",
        "lightning/pytorch/strategies/model_parallel.py": "_data_parallel_size",
    },
    optional=True,
)
FIT_SHRINKING = LibraryPatch(
    "lightning.shrinking",
    "keep a fit's global batch on fewer nodes",
    {
        "epoch_loop": """_build_kwargs(kwargs, batch, batch_idx)
            automatic_optimization._training_step(kwargs)""",
        "LightningModule": "_on_before_batch_transfer(batch, dataloader_idx)",
    },
)
UNFREEZING = LibraryPatch(
    "lightning.unfreezing",
    "keep a resumed epoch from unfreezing layers twice",
    {"BaseFinetuning": "on_train_epoch_start"},
)
LIGHTNING_ATTRIBUTES = LibraryPatch(
    "lightning.attributes",
    "tell the script's attributes from those that Lightning manages",
    {
        "lightning/pytorch/core/module.py": """_current_fx_name _metric_attributes
            _param_requires_grad_state""",
        "lightning/pytorch/trainer/trainer.py": """should_stop val_check_batch
            accumulate_grad_batches _default_root_dir""",
        "Trainer": "_last_val_time",  # its loops set this one
        "lightning/pytorch/callbacks/model_checkpoint.py": """dirpath filename best_k_models
            best_model_path kth_best_model_path last_model_path _last_checkpoint_saved
            _last_global_step_saved _last_time_checked""",
        "lightning/pytorch/callbacks/stochastic_weight_avg.py": """_initialized _average_model
            _swa_scheduler _scheduler_state _init_n_averaged _latest_update_epoch n_averaged""",
        "lightning/pytorch/callbacks/weight_averaging.py": "_average_model",
        "lightning/pytorch/callbacks/finetuning.py": "_internal_optimizer_metadata _restarting",
        "lightning/pytorch/callbacks/timer.py": "_start_time _end_time _offset",
    },
)
OWN_RESUME = LibraryPatch(
    "lightning.own_resume",
    "resume a fit from Lightning's newest checkpoint, and count no steps of a finder",
    {
        "Trainer": "strategy.save_checkpoint _checkpoint_connector.resume_start",
        "Callback": "on_fit_start",
    },
)


# -- the Hugging Face Trainer

# Only later versions have these. KeepStep uses each one where it exists.
EPOCH_METHOD = "_run_epoch"
FIRST_STEP = "_initial_global_step"
COUNT_TOKENS = "_track_num_input_tokens"

ENTRY = LibraryPatch(
    "transformers.entry",
    "notice that a Trainer begins to train",
    {"module": "Trainer.train CallbackHandler.call_event CallbackHandler.on_train_begin"},
)
LOOP = LibraryPatch(
    "transformers.loop",
    "resume the Trainer's loop at the saved batch",
    {
        "module": "skip_first_batches TrainerState.load_from_json TrainerState.best_global_step",
        "Trainer": """set_initial_training_values get_batch_samples(epoch_iterator, num_batches)
            training_step evaluate predict _inner_training_loop
            _maybe_log_save_evaluate(tr_loss)""",
        # Once training has begun.
        "trainer": "_total_loss_scalar _globalstep_last_logged current_flos",
        "transformers/trainer.py": f"{EPOCH_METHOD} {FIRST_STEP}",
    },
)
TRAINER_SHRINKING = LibraryPatch(
    "transformers.shrinking",
    "keep the Trainer's global batch on fewer nodes",
    {"TrainingArguments": "__post_init__", "transformers/trainer.py": COUNT_TOKENS},
)
TRANSFORMERS_ATTRIBUTES = LibraryPatch(
    "transformers.attributes",
    "tell the attributes of a subclass from those that the Trainer manages",
    {
        "transformers/trainer.py": f"""model model_wrapped deepspeed optimizer lr_scheduler
            train_dataset eval_dataset data_collator compute_metrics hub_model_id current_flos
            current_gradient_accumulation_steps model_preparation_time is_in_train _tr_loss
            _total_loss_scalar _globalstep_last_logged _eval_dataloaders _train_batch_size
            {FIRST_STEP} _initial_num_input_tokens_seen""",
    },
)
OUTPUT_DIR = LibraryPatch(
    "transformers.output_dir",
    "let a restarted script accept the files that it left in output_dir",
    {"TrainingArguments": "__post_init__"},
    optional=True,
)


# -- trackers and loggers. Training resumes exactly without any of these.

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
