"""A real Kubernetes with KeepStep's images. The first test also waits for downloads and builds, so each needs a long timeout."""

from collections.abc import Iterator

import pytest

from tests.kubernetes import cgroups
from tests.kubernetes.cluster import Kubernetes
from tests.kubernetes.images import build_images
from tests.kubernetes.lifetime import find_cluster, start_cluster
from tests.kubernetes.tools import fetch_tools, find_obstacle


@pytest.fixture(scope="session")
def built_images() -> None:
    if obstacle := find_obstacle():
        pytest.skip(obstacle)
    fetch_tools()
    build_images()


@pytest.fixture(scope="module")
def kubernetes(built_images: None) -> Iterator[Kubernetes]:
    """A new cluster, or the one of ``python -m tests.kubernetes up``. For its sake, delete what you create, and uncordon the nodes."""
    if obstacle := cgroups.find_obstacle():
        pytest.skip(obstacle)
    if cluster := find_cluster():
        cluster.load_images()
        yield cluster
    else:
        with start_cluster() as cluster:
            yield cluster
