"""Chooses the variables of a node that jobs with a Unix user inherit. PURE.

It is a list of what passes, because no rule can recognize every credential.
"""

import re
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

from keepstep.common.secrets import has_url_secret
from workers.contract.health import SITE_COMMANDS
from workers.system.ray_token import TOKEN

INHERIT_ENV = "KEEPSTEP_INHERIT_ENV"  # more names or patterns, separated by commas
_PATTERNS_BY_PURPOSE = {
    "system": "PATH SHELL TERM TZ TZDIR TMPDIR HOSTNAME LANG LANGUAGE LC_* LOCPATH NO_COLOR",
    "programs": """LD_* PYTHON* VIRTUAL_ENV CONDA_PREFIX CONDA_DEFAULT_ENV JAVA_HOME MODULEPATH
        CC CXX CFLAGS CXXFLAGS CPPFLAGS LDFLAGS CPATH *_INCLUDE_PATH LIBRARY_PATH PKG_CONFIG_PATH
        CUDACXX CMAKE_* MAX_JOBS""",
    "threads and memory": """OMP_* GOMP_* KMP_* MKL_* OPENBLAS_* NUMEXPR_* DNNL_* ONEDNN_* MALLOC_*
        GLIBC_TUNABLES TOKENIZERS_PARALLELISM""",
    "network": """NCCL_* RCCL_* MSCCL* CCL_* GLOO_* TP_SOCKET_IFNAME UCX_* UCC_* FI_* OFI_* EFA_*
        RDMAV_* IBV_* MLX5_* PSM2_* PSM3_* SHARP_* HCOLL_* NVSHMEM_* GDRCOPY_* GRPC_*
        MPI_* MPICH_* I_MPI_* MV2_* OMPI_MCA_* OPAL_PREFIX PMIX_MCA_*""",
    "GPUs": """CUDA_* CUBLAS* CUDNN_* CUFILE_* CUTLASS_* NVIDIA_* NVCC_* NVTE_* GPU_* AMD_* HIP_*
        HIPBLAS* HSA_* ROCM_* ROCR_* ROCBLAS_* MIOPEN_*
        ONEAPI_* SYCL_* ZE_* TPU_* LIBTPU_* PJRT_*""",
    "frameworks": """TORCH* PYTORCH_* TRITON_* DS_* ACCELERATE_* TRANSFORMERS_* TF_* KERAS_* JAX_*
        XLA_*""",
    # Not HF_HOME or XDG_CACHE_HOME, where Hugging Face also keeps root's token.
    "caches": """*_CACHE *_CACHE_DIR *_CACHE_ROOT TFDS_DATA_DIR NLTK_DATA SCRATCH HDF5_*
        HF_HUB_* HF_DATASETS_* HF_XET_* SENTENCE_TRANSFORMERS_HOME""",
    "servers": """PIP_* UV_* HF_ENDPOINT WANDB_BASE_URL WANDB_MODE MLFLOW_TRACKING_URI S3_ENDPOINT*
        AWS_ENDPOINT_URL* AWS_REGION AWS_DEFAULT_REGION AWS_*_CHECKSUM_* AWS_EC2_METADATA_*""",
    "proxies": "*_PROXY *_proxy",
    "certificates": "SSL_CERT_* *_CA_BUNDLE GIT_SSL_CA* *_CA_CERTS OPENSSL_CONF",
    "containers": "CONTAINERS_* DOCKER_HOST APPTAINER_*",
    "the agent": "KEEPSTEP_* RAY_* SPT_NOENV",
}
_PATTERNS = " ".join(_PATTERNS_BY_PURPOSE.values()).split()
# Whole words, so that UCX_IB_PKEY passes. TF_VAR_ and TF_CLI_ belong to Terraform.
_LOGIN_NAME = re.compile(
    r"((?<!TIK)TOKEN|SECRETS?|PASSWORD|PASSWD|PASSPHRASE|APIKEY|CREDENTIALS?|USERNAME)(_|$)"
    r"|(^|_)(KEY|PASS|PWD|PAT|JWT|AUTH|WEBHOOK)(_|$)|^TF_(VAR|CLI)_",
    re.IGNORECASE,
)
# Without the logins of indexes, builds would take packages of the same names from the public one.
_EVEN_IF_LOGIN = ("PIP_*INDEX*", "UV_*INDEX*", "PIP_FIND_LINKS", "UV_FIND_LINKS", "RAY_AUTH_MODE")


def list_withheld(variables: Mapping[str, str]) -> list[str]:
    """Return the names of the ``variables`` that jobs do not inherit, sorted.

    No pattern admits what looks like a login. Its exact name in ``INHERIT_ENV`` does.
    """
    added = variables.get(INHERIT_ENV, "").replace(",", " ").split()

    def is_inherited(name: str) -> bool:
        if name in (TOKEN, *SITE_COMMANDS):  # root on every node; perhaps a password of its BMC
            return False
        if name in added or matches_any(name, _EVEN_IF_LOGIN):
            return True
        is_login = _LOGIN_NAME.search(name) or has_url_secret(variables[name])
        return not is_login and matches_any(name, (*_PATTERNS, *added))

    return sorted(name for name in variables if not is_inherited(name))


def matches_any(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
