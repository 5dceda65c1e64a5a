"""A node's active checks work on any accelerator."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.accelerators.devices import PROGRAMS, SIMULATED
from tests.keepstep.warm import WarmLauncher
from workers.health.check_runner import LOOPBACK, CheckRunner, Rendezvous
from workers.health.config_files import load_config
from workers.system.network import PortBlock

pytestmark = pytest.mark.slow


def free_port() -> int:
    block = PortBlock(LOOPBACK)
    block.free()
    return block.port


def test_the_checks_run_on_the_device_and_name_a_faulty_one(simulated: WarmLauncher) -> None:
    good, bad = simulated.run(None, 2, f"{PROGRAMS}/check_gpus.py {free_port()}", [0, 0], CUDA_VISIBLE_DEVICES="GPU-a,GPU-b")
    assert good["sum="] == "2 GPUs summed 1 MB"
    assert int(good["kernels="]) > 0
    assert good["gpus="].startswith("every idle GPU (2) multiplies correctly")
    assert bad["gpus="] == "GPU-a computed a wrong matrix product"


@pytest.mark.exhaustive
def test_the_network_check_uses_every_gpu_of_both_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", SIMULATED["PYTHONPATH"])
    config, rendezvous = replace(load_config(), check_timeout_seconds=600), Rendezvous(LOOPBACK, free_port(), gpus=2)
    with ThreadPoolExecutor() as pool:
        results = pool.map(lambda node: CheckRunner(config, "", ["0", "1"]).run_network_check(rendezvous, node, LOOPBACK), (0, 1))
    assert [result.message.partition(" at ")[0] for result in results] == ["4 GPUs summed 256 MB"] * 2
