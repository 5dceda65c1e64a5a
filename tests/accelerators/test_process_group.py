"""Process groups on the simulated device: CPU tensors, hangs and the network interface."""

import asyncio
from pathlib import Path

import pytest

from tests.accelerators.devices import PROGRAMS, SIMULATED
from tests.accelerators.hanging import prove_hang
from tests.keepstep.warm import WarmLauncher
from tests.workers.local_ranks import LocalRanks
from workers.system.processes import clean_up_group


@pytest.mark.slow
def test_the_group_takes_cpu_tensors_and_keeps_the_name_of_its_backend(simulated: WarmLauncher, shm: Path) -> None:
    ranks = simulated.run(shm, 2, f"{PROGRAMS}/show_group.py keepstep", [0, 0])
    assert [(rank["sum="], rank["backend="]) for rank in ranks] == [("3", "simccl")] * 2


@pytest.mark.exhaustive
def test_the_flight_recorder_proves_the_hang_of_a_script_without_keepstep(tmp_path: Path) -> None:
    assert asyncio.run(prove_hang(tmp_path, SIMULATED)).name == "all_reduce"


@pytest.mark.parametrize(("line", "interface"), [("NCCL_SOCKET_IFNAME=ib0", None), ("#NCCL_SOCKET_IFNAME=ib0", "=lo")])
def test_an_interface_in_nccl_conf_is_not_overridden(tmp_path: Path, line: str, interface: str | None) -> None:
    async def variables() -> dict[str, str]:
        one = LocalRanks(tmp_path, "", 1, env={"NCCL_CONF_FILE": "nccl.conf"})
        (one.work / "nccl.conf").write_text(f"NCCL_DEBUG=WARN\n{line}\n")
        try:
            one.launcher.start(one.launcher.runtime, one.work)
            return one.launcher.variables
        finally:
            one.close()
            clean_up_group(one.context.spec.key)

    env = asyncio.run(variables())
    assert (env.get("NCCL_SOCKET_IFNAME"), env["GLOO_SOCKET_IFNAME"]) == (interface, "lo")
