"""Active checks pass on a healthy machine, notice one flipped bit, and blame the right node of a pair."""

from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from workers.contract.health import CheckLevel, CheckResult, CheckStatus
from workers.health.check_runner import LOOPBACK, SOLO_CHECKS, CheckRunner, Rendezvous, negotiate_rendezvous
from workers.health.checks.known_results import CheckFailedError, CheckOptions
from workers.health.checks.pairing import NodePair, check_in_pairs
from workers.health.child_client import ProbeProcess
from workers.health.config_files import load_config
from workers.system.network import PortBlock
from workers.system.processes import SHM_ROOT, TMP_ROOT

CONFIG = load_config()


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(SHM_ROOT, str(tmp_path / "shm"))
    monkeypatch.setenv(TMP_ROOT, str(tmp_path / "tmp"))
    return tmp_path


@pytest.mark.slow
@pytest.mark.parametrize(("failing", "status"), [((), "passed"), (SOLO_CHECKS, "failed")])
def test_each_check_notices_corrupted_data(folder: Path, failing: tuple[str, ...], status: str) -> None:
    results = CheckRunner(CONFIG, str(folder), failing=failing).run(CheckLevel.QUICK)
    assert {one.name: one.status for one in results} == dict.fromkeys(SOLO_CHECKS, status) | {"gpu": "skipped"}
    assert [path for path in folder.rglob("*") if path.is_file()] == []


@pytest.mark.slow
def test_an_unusable_folder_missing_storage_and_slow_memory_fail_their_checks(folder: Path) -> None:
    (folder / "tmp").touch()
    results = CheckRunner(replace(CONFIG, minimum_gb_per_second={"memory": 1e6}), str(folder / "unmounted")).run(CheckLevel.QUICK)
    assert [one.name for one in results if one.status is CheckStatus.FAILED] == ["launch", "memory", "disk", "storage"]
    assert "is not a folder" in results[0].message


@pytest.mark.slow
def test_a_check_does_not_run_while_its_last_process_lives(folder: Path) -> None:
    with closing(ProbeProcess()) as survivor:
        results = CheckRunner(CONFIG, "", killed={"disk": survivor}).run(CheckLevel.QUICK)
    assert [one.name for one in results if one.status is CheckStatus.UNKNOWN] == ["disk"]


def test_a_check_that_does_not_finish_proves_nothing(folder: Path) -> None:
    results = CheckRunner(replace(CONFIG, check_timeout_seconds=0), "").run(CheckLevel.QUICK)
    assert results[0].status is CheckStatus.UNKNOWN
    assert CheckStatus.FAILED not in {one.status for one in results}


@pytest.mark.exhaustive
def test_a_quick_check_of_several_gpus_includes_their_all_reduce(folder: Path) -> None:
    results = CheckRunner(CONFIG, str(folder), gpus=("GPU-a", "GPU-b")).run(CheckLevel.QUICK)
    assert [one.name for one in results] == [*SOLO_CHECKS, "all_reduce"]


@pytest.mark.slow
def test_the_gpu_check_excuses_an_unsupported_gpu_but_not_ecc_errors_or_wrong_results() -> None:
    from workers.health.checks.torch_checks import excuse_gpu_error, exercise_device

    assert excuse_gpu_error(RuntimeError("CUDA error: no kernel image is available"))["status"] == "skipped"
    with pytest.raises(RuntimeError):
        excuse_gpu_error(RuntimeError("CUDA error: uncorrectable ECC error encountered"))
    assert exercise_device(CheckOptions(), "cpu", batch=2) > 0
    with pytest.raises(CheckFailedError, match="wrong matrix product"):
        exercise_device(CheckOptions(corrupt=True), "cpu", batch=2)


@pytest.mark.exhaustive
def test_a_partner_that_never_arrives_fails_the_pair() -> None:
    block = PortBlock(LOOPBACK)
    runner = CheckRunner(replace(CONFIG, check_timeout_seconds=40), "")
    result = runner.run_network_check(Rendezvous(LOOPBACK, block.port, gpus=0), 0, LOOPBACK)
    block.free()
    assert result.status is CheckStatus.FAILED, result


@pytest.mark.parametrize(("host", "gpus", "used"), [("b", 8, 8), ("b", 4, 4), ("b", 0, 0), ("a", 8, 0)])
def test_a_pair_uses_as_many_gpus_as_both_machines_have(host: str, gpus: int, used: int) -> None:
    assert negotiate_rendezvous(Rendezvous("a", 1, 8), Rendezvous(host, 2, gpus)) == Rendezvous("a", 1, used)


def test_a_node_that_has_lost_an_idle_gpu_since_its_offer_is_not_blamed() -> None:
    assert (
        CheckRunner(CONFIG, "", gpus=["GPU-a"]).run_network_check(Rendezvous(LOOPBACK, 1, gpus=2), 0, LOOPBACK).status
        is CheckStatus.UNKNOWN
    )


def verdicts(nodes: str, partners: str, bad: Collection[str], seed: int) -> str:
    """Nodes are letters, and x has no monitor. Return the first letter of each node's status."""

    def run(pairs: list[NodePair]) -> list[CheckResult]:
        assert len({node for pair in pairs for node in pair}) == 2 * len(pairs)
        statuses = ["unknown" if "x" in pair else "failed" if set(pair) & set(bad) else "passed" for pair in pairs]
        return [CheckResult("network", CheckStatus(status), "") for status in statuses]

    results = check_in_pairs(list(nodes), list(partners), run, Random(seed))
    return "".join(results[node].status[0] for node in nodes)


@pytest.mark.parametrize(
    ("nodes", "partners", "bad", "expected"),
    [
        ("", "ab", "", ""),
        ("a", "a", "", "s"),
        ("a", "b", "", "p"),
        ("a", "b", "b", "u"),
        ("a", "bc", "a", "f"),
        ("a", "bc", "b", "p"),
        ("ab", "", "a", "uu"),
        ("abc", "", "", "ppp"),
        ("abc", "", "b", "pfp"),
        ("abcx", "", "", "pppu"),
        ("abcde", "", "abcde", "uuuuu"),
        ("abcdefghi", "", "bei", "pfppfpppf"),
    ],
)
def test_pairs_blame_only_bad_nodes(nodes: str, partners: str, bad: str, expected: str) -> None:
    """``expected`` has a letter for each node: passed, failed, unknown or skipped."""
    assert {verdicts(nodes, partners, bad, seed) for seed in range(50)} == {expected}
