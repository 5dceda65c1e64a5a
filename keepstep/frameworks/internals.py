"""The private and undocumented names that KeepStep needs from each training library.

We check them before training, so that a version without one gives a clear error. ``versions`` warns about any untested version.
"""

from __future__ import annotations

import sys
from operator import attrgetter
from typing import Any

from keepstep.frameworks.versions import TESTED
from keepstep.snapshot.tree import StateError

# By library, then by the class that has them. A name may be a dotted path.
INTERNALS: dict[str, dict[str, str]] = {
    "torch": {  # only for FSDP
        "FullyShardedDataParallel": "_handle",
        "FlatParamHandle": "flat_param uses_sharded_strategy reshard post_reshard",
        "FlatParameter": "_param_infos _shapes _contiguities _shard_param_infos _shared_param_infos _fsdp_flattened _params",
        "FSDPParamGroup": "fsdp_params _partial_reduce_output",
        "FSDPParam": "sharded_param unsharded_accumulated_grad",
    },
    "deepspeed": {  # an optimizer of another class is refused
        "DeepSpeedEngine": """basic_optimizer global_steps global_samples micro_steps skipped_steps dp_world_size has_moe_layers
            torch_autocast_z0_gradscaler managed_gradient_accumulation _is_gradient_accumulation_boundary _unmanaged_backward_count
            _take_model_step torch_autocast_enabled zero_quantized_weights""",
        "DeepSpeedZeroOptimizer": """optimizer round_robin_bit16_groups round_robin_bit16_offsets loss_scaler.cur_scale
            torch_autocast_gradscaler offloaded_states""",
        "DeepSpeedZeroOptimizer_Stage3": """optimizer fp16_groups fp32_partitioned_groups_flat loss_scaler.cur_scale
            torch_autocast_gradscaler offloaded_states swap_optimizer params_in_nvme_and_cpu""",
        "BF16_Optimizer": "optimizer bf16_groups",
        "FP16_Optimizer": "optimizer fp16_groups loss_scale_config.cur_scale",
        "FP16_UnfusedOptimizer": "optimizer fp16_groups loss_scale_config.cur_scale",
        "DeepSpeedCPUAdam": "opt_id ds_opt_adam.adam_update",
        "Parameter": "ds_tensor.final_location ds_shape ds_numel ds_process_group ds_secondary_tensor ds_status.name ds_persist partition",
    },
    "accelerate": {
        "launch": """launch_command launch_command_parser default_config_file simple_launcher multi_gpu_launcher deepspeed_launcher
            tpu_launcher tpu_pod_launcher sagemaker_launcher prepare_simple_launcher_cmd_env prepare_multi_gpu_env
            prepare_deepspeed_cmd_env""",
        "DataLoaderAdapter": "base_dataloader iteration end_of_dataloader gradient_state.dataloader_references",
        "DataLoaderDispatcher": "split_batches submesh_tp state.num_processes state.process_index",
    },
    "datasets": {
        "IterableDataset": "_ex_iterable _starting_state_dict _prepare_ex_iterable_for_iteration",
        "BufferShuffledExamplesIterable": """ex_iterable buffer_size generator shift_rngs shuffle_data_sources shard_data_sources
            _iter_arrow _init_state_dict _state_dict""",
    },
    "torchdata": {
        "StatefulDataLoader": "_get_iterator _iterator _initial_iter_for_state_dict next_iter_state",
        "module": "try_to_deserialize",
    },
    "transformers": {
        "Trainer": """_run_epoch _evaluate _finalize_training _load_rng_state _save_checkpoint get_resumed_dataloader get_batch_samples
            _tr_loss _total_loss_scalar _globalstep_last_logged _initial_global_step current_flos hp_search_backend
            callback_handler.on_epoch_begin is_fsdp_xla_enabled""",
    },
    "lightning": {
        "Trainer": """_run_sanity_check _signal_connector.register_signal_handlers _logger_connector._callback_metrics
            _checkpoint_connector.resume_start""",
        "_FitLoop": """run setup_data on_run_start on_advance_start on_advance_end on_run_end on_iteration_done epoch_progress
            _load_combined_loader_states _combined_loader _data_fetcher _should_accumulate _restarting _restart_stage""",
        "_TrainingEpochLoop": "reset on_run_start advance batch_progress val_loop.run _results.valid_items",
    },
}
_NEWEST = {"datasets": "5.2"}  # other versions of these get no warning
# Names that an object has only at times, so ``require`` cannot check them. ``make test-all`` looks for them in these source files.
OPTIONAL = {
    "torch/distributed/fsdp/_flat_param.py": "_local_shard",
    "torch/distributed/fsdp/_init_utils.py": "_inter_node_pg",
    "torch/distributed/fsdp/fully_sharded_data_parallel.py": "_flat_param _fsdp_wrapped_module",
    "torch/distributed/algorithms/_checkpoint/checkpoint_wrapper.py": "_checkpoint_wrapped_module",
    "torch/amp/grad_scaler.py": "optimizer.found_inf",
    "datasets/fingerprint.py": "fingerprint_rng",
    "deepspeed/runtime/fp16/loss_scaler.py": "cur_iter last_overflow_iter cur_hysteresis",
    "deepspeed/runtime/zero/stage3.py": "backup_optimizer _z3_optimizer",
    "deepspeed/runtime/zero/parameter_offload.py": "ds_id _original_parameters _external_params applied_pre_backward_ref_cnt",
    "deepspeed/utils/mixed_precision_linkage.py": "_hp_mapping",
    "lightning/fabric/loggers/tensorboard.py": "self._version",
    "transformers/integrations/integration_utils.py": "self.logging_dir",
    "wandb/sdk/wandb_config.py": "self._sanitize",
}


def require(library: str, **owners: Any) -> None:
    """Raise StateError unless each object has the names that ``INTERNALS`` lists under its keyword."""
    for kind, owner in owners.items():
        for name in INTERNALS[library][kind].split():
            try:
                attrgetter(name)(owner)
            except AttributeError:
                version = getattr(sys.modules.get(library), "__version__", "in this version")
                raise StateError(
                    f"KeepStep: {library} {version} has no {kind}.{name}, so KeepStep cannot resume it. "
                    f"Install {library}=={(TESTED | _NEWEST)[library]}.* in the job's runtime"
                ) from None
