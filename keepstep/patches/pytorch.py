"""The patches for PyTorch, for the libraries that load its data, and for DeepSpeed."""

from __future__ import annotations

from keepstep.patches.patch import LibraryPatch

# -- in each script that imports torch

GROUP_GUARD = LibraryPatch(
    "torch.group_guard",
    "keep other users from connecting to process groups",
    {
        "distributed": (
            "distributed_c10d._new_process_group_helper(group_size, group_rank, backend, store)"
        )
    },
)
STEP_COUNTING = LibraryPatch(
    "torch.step_counting",
    "count optimizer steps",
    {"torch": "compiler.disable compiler.is_compiling"},
)
MISSING_GPUS = LibraryPatch(
    "torch.missing_gpus",
    "stop a script that falls back to the CPU because its GPUs are missing",
    {"torch": "_C cuda._is_compiled", "torch/cuda/__init__.py": "_cuda_getDeviceCount"},
    optional=True,
)
FLIGHT_RECORDER = LibraryPatch(
    "torch.flight_recorder",
    "find the collective in which a GPU waits",
    {
        "torch": "_C._distributed_c10d",
        "some builds": "_dump_nccl_trace_json _dump_fr_trace_json",
        "threading": "_DummyThread",
    },
    optional=True,
)
PRELOADING = LibraryPatch(
    "torch.preloading",
    "import torch before it forks ranks",
    {"torch/__init__.py": "_dynamo _inductor", "torch/cuda/__init__.py": "_is_in_bad_fork"},
)
UNTRACED_CALLS = LibraryPatch(
    "torch.untraced_calls",
    "see the variables that compiled code reads, without a graph break",
    {"torch/_dynamo/variables/functions.py": "_dynamo_marked_constant"},
)

# -- joining

DEFAULT_STORE = LibraryPatch(
    "torch.default_store",
    "join the script's own process group",
    {"distributed": "distributed_c10d._world.pg_map"},
)
CPU_COLLECTIVES = LibraryPatch(
    "torch.cpu_collectives",
    "let a group of GPUs take CPU tensors",
    {"ProcessGroup": "_get_backend _register_backend"},
)
TIMEOUTS = LibraryPatch(
    "torch.timeouts",
    "replace PyTorch's default timeouts with the job's limits",
    {
        "distributed_c10d": (
            "default_pg_timeout default_pg_nccl_timeout _world.pg_map ProcessGroup._get_backend"
        ),
        "torch/_C/_distributed_c10d.pyi": "_timeout _set_default_timeout",
    },
    optional=True,
)

# -- snapshots

TENSORS = LibraryPatch(
    "torch.tensors",
    "copy tensors and notice their changes",
    {
        "torch": "_foreach_copy_ Tensor._base Tensor._version",
        "distributed": (
            "tensor.DTensor._local_tensor tensor.DTensor._spec "
            "_functional_collectives.AsyncCollectiveTensor"
        ),
    },
)
MODULES = LibraryPatch(
    "torch.modules",
    "tell a module's weights from its other attributes",
    {
        "Module": "_parameters _buffers _non_persistent_buffers_set _modules",
        "torch/nn/modules/module.py": "_compiled_call_impl _extra_state",
        "torch/_dynamo/eval_frame.py": "_orig_mod",
    },
)
SKIPPED_UPDATES = LibraryPatch(
    "torch.skipped_updates",
    "see that a gradient scaler has skipped an update",
    {"GradScaler": "_per_optimizer_states", "torch/amp/grad_scaler.py": "optimizer.found_inf"},
)
SCHEDULERS = LibraryPatch(
    "torch.schedulers",
    "apply a changed learning rate to a restored schedule",
    {"torch/optim/lr_scheduler.py": "_last_lr _schedulers"},
)
FSDP = LibraryPatch(
    "torch.fsdp",
    "save FullyShardedDataParallel without a collective",
    {
        "FullyShardedDataParallel": "_handle",
        "FlatParamHandle": "flat_param uses_sharded_strategy reshard post_reshard",
        "FlatParameter": (
            "_param_infos _shapes _contiguities _shard_param_infos _shared_param_infos "
            "_fsdp_flattened _params"
        ),
        "torch/distributed/fsdp/_flat_param.py": "_local_shard",
        "torch/distributed/fsdp/_init_utils.py": "_inter_node_pg",
        (
            "torch/distributed/algorithms/_checkpoint/checkpoint_wrapper.py"
        ): "_checkpoint_wrapped_module",
    },
)
FULLY_SHARD = LibraryPatch(
    "torch.fully_shard",
    "find the gradients that fully_shard has not reduced",
    {
        "FSDPModule": "_get_fsdp_state",
        "FSDPState": "_fsdp_param_group",  # unless it has several groups
        "FSDPParamGroup": "fsdp_params _partial_reduce_output",
        "FSDPParam": "sharded_param unsharded_accumulated_grad",
        "torch/distributed/fsdp/_fully_shard/_fsdp_state.py": "_fsdp_param_groups",
        "torch/distributed/fsdp/_fully_shard/_fsdp_param.py": "unsharded_param",
    },
)
BACKGROUND_COPIES = LibraryPatch(
    "torch.background_copies",
    "copy snapshots while training goes on",
    {
        "torch": (
            "_C.DisableTorchFunction UntypedStorage._share_fd_cpu_ "
            "UntypedStorage._share_filename_cpu_"
        ),
        "torch/_dynamo/symbolic_convert.py": "current_tx one_graph",
    },
    optional=True,
)
DIRECT_RESTORE = LibraryPatch(
    "torch.direct_restore",
    "restore weights without a second copy in memory",
    {"Module": "_load_from_state_dict _load_state_dict_pre_hooks _load_state_dict_post_hooks"},
    optional=True,
)

# -- measuring

DATA_TIMING = LibraryPatch(
    "torch.data_timing",
    "measure the wait for a data loader, or take its batches as signs of progress",
    {"dataloader": "_BaseDataLoaderIter.__next__ DataLoader.__iter__"},
    optional=True,
)
DDP_TIMING = LibraryPatch(
    "torch.ddp_timing",
    "measure how long DDP waits for other ranks",
    {
        "torch": (
            "autograd.Variable._execution_engine.queue_callback "
            "nn.parallel.DistributedDataParallel._sync_buffers"
        )
    },
    optional=True,
)
FSDP_TIMING = LibraryPatch(
    "torch.fsdp_timing",
    "measure how long FSDP waits for other ranks",
    {
        "FSDPParamGroup": "unshard wait_for_unshard post_backward finalize_backward",
        "torch": "distributed.Work.wait cuda.Stream.wait_stream",
    },
    optional=True,
)
BATCH_SIZES = LibraryPatch(
    "torch.batch_sizes",
    "measure the batch size in a study",
    {"dataloader": "_BaseDataLoaderIter.__next__ DataLoader._index_sampler"},
    optional=True,
)
FP32_STUDY = LibraryPatch(
    "torch.fp32_study", "turn off autocast in a precision study", {"torch": "autocast.__enter__"}
)


# -- the position in the data: DataLoader, torchdata, accelerate and datasets

SKIP_BATCHES = LibraryPatch(
    "torch.skip_batches",
    "start a DataLoader in the middle of an epoch",
    {"DataLoader": "__iter__ _iterator batch_sampler dataset collate_fn worker_init_fn"},
)
WORKER_SEEDS = LibraryPatch(
    "torch.worker_seeds",
    "keep persistent loader workers from drawing their seed again after a restart",
    {"DataLoader": "_get_iterator"},
)
STATEFUL_LOADER = LibraryPatch(
    "torchdata.position",
    "follow the position of a StatefulDataLoader",
    {
        "StatefulDataLoader": (
            "_get_iterator _iterator _initial_iter_for_state_dict next_iter_state"
        ),
        "iterator": "__next__ _num_yielded _finished",
    },
)
PREPARED_LOADER = LibraryPatch(
    "accelerate.position",
    "follow the position of a loader from accelerator.prepare",
    {
        "DataLoaderAdapter": "base_dataloader skip_batches iteration end_of_dataloader",
        "DataLoaderDispatcher": "split_batches state.num_processes state.process_index",
    },
)
ACCELERATOR_PARTS = LibraryPatch(
    "accelerate.parts",
    "save all that an Accelerator has prepared",
    {"Accelerator": "_models _optimizers _schedulers _dataloaders _custom_objects step"},
)
FABRIC_PARTS = LibraryPatch(
    "lightning.fabric_parts",
    "save the models, optimizers and loaders that Fabric has set up",
    {
        "_FabricModule": "_forward_module",
        "_FabricOptimizer": "optimizer _strategy.precision",
        "_FabricDataLoader": "_dataloader _num_iter_calls",
    },
)
STREAM_POSITION = LibraryPatch(
    "datasets.position",
    "seek in a streaming dataset",
    {
        "IterableDataset": (
            "state_dict _ex_iterable _starting_state_dict _prepare_ex_iterable_for_iteration"
        )
    },
)
STREAM_SHUFFLE = LibraryPatch(
    "datasets.shuffle",
    "seek in the shuffle of a streaming dataset",
    {
        "BufferShuffledExamplesIterable": """ex_iterable buffer_size generator shift_rngs
            shuffle_data_sources shard_data_sources iter_arrow _init_state_dict _state_dict"""
    },
)
CACHE_NAMES = LibraryPatch(
    "datasets.cache_names",
    "give each forked rank its own names for cache files",
    {"datasets/fingerprint.py": "fingerprint_rng"},
)


# -- DeepSpeed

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
