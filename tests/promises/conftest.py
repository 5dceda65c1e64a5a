"""The promises of docs/promises.md, one file for each. These tests use only REST, the command line and ``import keepstep``."""

from collections.abc import Iterator

import pytest

from tests.promises.cluster import Cluster, run_cluster


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with run_cluster(tmp_path_factory.mktemp("cluster"), size=3) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: Cluster) -> Iterator[Cluster]:
    """Three healthy nodes without jobs. A test may kill any of their processes, and the server."""
    yield shared_cluster
    shared_cluster.reset()
