"""Which variables of a node reach a job with a Unix user."""

import pytest

from workers.health.admission import describe_withheld
from workers.system.inherited_variables import INHERIT_ENV, list_withheld

SETTINGS = """PATH LD_LIBRARY_PATH NCCL_IB_HCA NCCL_IB_PKEY UCX_TLS FI_EFA_USE_DEVICE_RDMA OFI_NCCL_PROTOCOL GLOO_SOCKET_IFNAME
OMPI_MCA_btl CUDA_VISIBLE_DEVICES HIP_VISIBLE_DEVICES XLA_FLAGS HF_HUB_CACHE TORCH_HOME TOKENIZERS_PARALLELISM https_proxy NO_PROXY
TIKTOKEN_CACHE_DIR SSL_CERT_FILE REQUESTS_CA_BUNDLE AWS_ENDPOINT_URL RAY_AUTH_MODE"""
CREDENTIALS = """GITHUB_PAT DB_PASS MYSQL_PWD GOOGLE_CREDENTIALS DOCKER_AUTH_CONFIG SLACK_WEBHOOK_URL AWS_SECRET_ACCESS_KEY HF_TOKEN
HF_HUB_TOKEN NVIDIA_API_KEY UV_PUBLISH_TOKEN TF_VAR_db TF_TOKEN_example_com APPTAINER_DOCKER_PASSWORD RAY_AUTH_TOKEN_PATH KEEPSTEP_TOKEN"""


def test_the_settings_of_a_site_are_inherited() -> None:
    assert list_withheld(dict.fromkeys(SETTINGS.split(), "x")) == []


def test_credentials_are_withheld() -> None:
    assert list_withheld(dict.fromkeys(CREDENTIALS.split(), "x")) == sorted(CREDENTIALS.split())


def test_only_a_package_index_keeps_the_password_in_its_url() -> None:
    assert list_withheld(dict.fromkeys(("PIP_INDEX_URL", "HTTPS_PROXY"), "https://root:secret@host")) == ["HTTPS_PROXY"]


@pytest.mark.parametrize(
    ("setting", "withheld"), [("", ["SITE_DATA", "SITE_TOKEN"]), ("SITE_*", ["SITE_TOKEN"]), ("SITE_*, SITE_TOKEN", [])]
)
def test_the_setting_admits_a_login_only_by_its_name(setting: str, withheld: list[str]) -> None:
    assert list_withheld({INHERIT_ENV: setting, "SITE_DATA": "x", "SITE_TOKEN": "x"}) == withheld


def test_no_setting_admits_the_token_of_ray() -> None:
    assert list_withheld({INHERIT_ENV: "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN": "x"}) == ["RAY_AUTH_TOKEN"]


def test_the_doctor_shows_names_without_values() -> None:
    text = describe_withheld({"GITHUB_PAT": "hunter2"})
    assert "GITHUB_PAT" in text
    assert "hunter2" not in text
