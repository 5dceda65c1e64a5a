"""The patches for DeepSpeed."""

from keepstep.patches.patch import LibraryPatch

ENGINE_STATE = LibraryPatch(
    "deepspeed.engine",
    "save an engine's master weights, loss scale and counters",
    {
        "DeepSpeedEngine": """basic_optimizer global_steps global_samples micro_steps skipped_steps
            dp_world_size has_moe_layers _is_gradient_accumulation_boundary
            zero_quantized_weights""",
        # An optimizer of another class is refused.
        "DeepSpeedZeroOptimizer": "optimizer round_robin_bit16_groups",
        "DeepSpeedZeroOptimizer_Stage3": """optimizer fp16_groups fp32_partitioned_groups_flat
            offloaded_states swap_optimizer params_in_nvme_and_cpu""",
        "BF16_Optimizer": "optimizer bf16_groups",
        "FP16_Optimizer": "optimizer fp16_groups",
        "FP16_UnfusedOptimizer": "optimizer fp16_groups",
        "LossScaler": "cur_scale",
        "DeepSpeedCPUAdam": "opt_id ds_opt_adam.adam_update",
        "deepspeed/runtime/engine.py": """torch_autocast_enabled torch_autocast_z0_gradscaler
            managed_gradient_accumulation _unmanaged_backward_count""",
        "deepspeed/runtime/fp16/loss_scaler.py": "cur_iter last_overflow_iter cur_hysteresis",
        "deepspeed/runtime/zero/stage_1_and_2.py": (
            "round_robin_bit16_offsets torch_autocast_gradscaler offloaded_states"
        ),
        "deepspeed/runtime/zero/stage3.py": (
            "backup_optimizer torch_autocast_gradscaler _z3_optimizer"
        ),
        "deepspeed/utils/mixed_precision_linkage.py": "get_full_hp_param",
    },
)
PARTITIONS = LibraryPatch(
    "deepspeed.partitions",
    "save the weights of ZeRO 3 without a collective",
    {
        "Parameter": (
            "ds_tensor.final_location ds_shape ds_numel ds_process_group ds_secondary_tensor "
            "ds_status.name ds_persist partition"
        ),
        ("deepspeed/runtime/zero/parameter_offload.py"): (
            "ZeROOrderedDict _original_parameters _external_params applied_pre_backward_ref_cnt"
        ),
    },
)
ENGINE_UPDATES = LibraryPatch(
    "deepspeed.updates",
    "make an engine's update wait for a snapshot in the background",
    {"DeepSpeedEngine": "_take_model_step"},
)
