"""Patches of the Hugging Face Trainer."""

from __future__ import annotations

from keepstep.patches.patch import LibraryPatch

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
