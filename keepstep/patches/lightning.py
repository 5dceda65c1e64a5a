"""The patches for Lightning, under both of its import names.

Those for its loggers are in ``trackers``.
"""

from keepstep.patches.patch import LibraryPatch

ADD_CALLBACK = LibraryPatch(
    "lightning.add_callback", "add its callback to a trainer", {"Trainer": "fit"}
)
FIT_LOOP = LibraryPatch(
    "lightning.fit_loop",
    "take snapshots between two steps, and resume within an epoch",
    {
        "Trainer": """save_checkpoint strategy.setup validate_loop.run test_loop.run
            predict_loop.run _run_sanity_check _signal_connector.register_signal_handlers
            _checkpoint_connector.resume_start""",
        "fit_loop": """run setup_data on_run_start on_advance_start on_advance_end on_run_end
            on_iteration_done epoch_progress max_batches restarting _load_combined_loader_states
            _restart_stage""",
        "epoch_loop": (
            "reset on_run_start(data_fetcher) advance(data_fetcher) batch_progress val_loop.run "
            "_results.valid_items"
        ),
    },
)
UNFREEZING = LibraryPatch(
    "lightning.unfreezing",
    "keep a resumed epoch from unfreezing layers twice",
    {"BaseFinetuning": "on_train_epoch_start"},
)
ATTRIBUTES = LibraryPatch(
    "lightning.attributes",
    "tell the script's attributes from those that Lightning manages",
    # 2.5 lacks the last one.
    {"lightning/pytorch/core/mixins/hparams_mixin.py": "_hparams", "Trainer": "_last_val_time"},
)
OWN_RESUME = LibraryPatch(
    "lightning.own_resume",
    "resume a fit from Lightning's newest checkpoint, and count no steps of a finder",
    {
        "Trainer": "strategy.save_checkpoint _checkpoint_connector.resume_start",
        "Callback": "on_fit_start",
    },
)
