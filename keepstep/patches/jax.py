"""What KeepStep changes in JAX, and the private names that it uses there."""

from keepstep.patches.patch import LibraryPatch

JOIN = LibraryPatch(
    "jax.join",
    "connect the ranks of JAX, keep its server on one address, and cut off strangers",
    {
        "jax": "_src.distributed.global_state _src.xla_bridge.backends_are_initialized",
        "global_state": (
            "client shutdown initialize(coordinator_bind_address, cluster_detection_method)"
        ),
    },
)
GLOO_INTERFACE = LibraryPatch(
    "jax.gloo_interface",
    "keep the gloo ports of JAX on the job's network interface",
    {"jaxlib": "xla_client._xla.make_gloo_tcp_collectives"},
)
ARRAYS = LibraryPatch(
    "jax.arrays",
    "restore an array with its weak type, and without a collective",
    {"jax": "_src.core.ShapedArray _src.interpreters.pxla.batched_device_put(committed)"},
)
COMPILE_CACHE = LibraryPatch(
    "jax.compile_cache",
    "keep compiled functions for a restart",
    {
        "jax": (
            "_src.compiler._cache_write(cache_key, compile_time_secs, module_name, backend, "
            "executable) _src.compilation_cache.get_file_cache "
            "_src.compilation_cache.put_executable_and_time"
        ),
        "CacheInterface": "_path",
    },
    optional=True,
)
GPU_CHECK = LibraryPatch(
    "jax.gpu_check",
    "notice that JAX falls back to the CPU",
    {"jax": "_src.xla_bridge.backends"},
    optional=True,
)
