"""What KeepStep changes in TensorFlow, Keras and tf_keras, and the private names that it uses
there.
"""

from keepstep.patches.patch import LibraryPatch

FIT = LibraryPatch(
    "keras.fit",
    "protect `fit` without an added line",
    {
        "Model": (
            "fit(callbacks, epochs, initial_epoch, validation_data, validation_split, verbose)"
        ),
        "BackupAndRestore": "on_train_begin",
    },
)
RESUME = LibraryPatch(
    "keras.resume",
    "continue `fit` at the saved epoch, with its metrics and its learning rate",
    {
        "Model": "_initial_epoch _symbolic_build(data_batch)",
        "Optimizer": "_learning_rate",
        "Callback": "_model",
    },
)
CALLBACK_ORDER = LibraryPatch(
    "keras.callback_order", "count a step after all other callbacks", {"CallbackList": "set_model"}
)
REPLAY = LibraryPatch(
    "keras.replay",
    "bring `fit` to its position in the data",
    {"Model": "train_function evaluate get_metrics_result", "CallbackList": "callbacks"},
)
ARRAY_ORDER = LibraryPatch(
    "keras.array_order",
    "restore the order of arrays in a script without a seed",
    {"random": "shuffle"},
)
LEGACY_RESUME = LibraryPatch(
    "tf_keras.resume",
    "continue `fit` at the saved epoch, with its metrics",
    {"Model": "_maybe_load_initial_counters_from_ckpt train_function"},
)
LOCAL_REPLICA = LibraryPatch(
    "tensorflow.local_replica",
    "read this worker's copy of a variable without a collective",
    {
        "keras/src/backend/common/variables.py": "_value",
        "tensorflow/python/distribute/values.py": "_values",
    },
)
LEGACY_VARIABLES = LibraryPatch(
    "tf_keras.variables",
    "save the seeds and the optimizer settings that tf_keras does not list",
    {
        "Layer": "_flatten_layers",
        "Dropout": "_random_generator._generator",
        "AutoCastVariable": "_variable",
        "Optimizer": "_built _learning_rate",
        "LegacyOptimizer": "_create_all_weights _hyper",
    },
)
MODULES = LibraryPatch(
    "tensorflow.modules", "find the Keras objects in a tf.Module", {"Module": "_flatten(predicate)"}
)
DATASETS = LibraryPatch(
    "tensorflow.datasets",
    "find the sources of a dataset",
    {"Dataset": "_inputs", "DistributedDataset": "_original_dataset"},
)
WORKERS = LibraryPatch(
    "tensorflow.workers",
    "keep TensorFlow from ending healthy workers",
    {
        "Context": "_initialized configure_coordination_service",
        "CollectiveAllReduceExtended": "_enable_check_health",
    },
)
FIT_ON_WORKERS = LibraryPatch(
    "keras.fit_on_workers", "explain why Keras 3 cannot fit on several workers", {"Model": "fit"}
)
UNEVEN_BATCHES = LibraryPatch(
    "keras.uneven_batches",
    "resume at a batch that the replicas cannot split evenly",
    {"Model": "fit", "Strategy": "reduce"},
)
FULL_PRECISION = LibraryPatch(
    "keras.full_precision",
    "turn off mixed precision in a precision study",
    {"Policy": "__init__(name)", "Layer": "_flatten_layers"},
)
DROPOUT_MASKS = LibraryPatch(
    "tensorflow.dropout_masks",
    "give both runs of a precision study the same dropout masks",
    {"nn": "dropout experimental.stateless_dropout experimental.general_dropout"},
)
DATA_TIMING = LibraryPatch(
    "tensorflow.data_timing",
    "measure how long `fit` waits for data",
    {"Iterator": "__next__ get_next get_next_as_optional"},
    optional=True,
)
