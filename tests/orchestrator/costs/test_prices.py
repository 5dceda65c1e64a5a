"""Which price applies, and how the table is read."""

from pathlib import Path

import pytest

from keepstep.client.errors import SettingsError
from orchestrator.costs.model import HardwareShare
from orchestrator.costs.rules.prices import HourlyRate, Price, compute_rate
from orchestrator.nodes.model.node import RAY_GPU_TYPE
from orchestrator.settings import load_server_settings
from tests.orchestrator.make import NOW

TWO_SPOT_H100, UNTYPED_GPU, CPUS_ONLY = (
    HardwareShare(2, 8, ((RAY_GPU_TYPE, "H100"), ("pool", "spot"))),
    HardwareShare(1, 4),
    HardwareShare(0, 4),
)
ANY_GPU_PRICE, H100_PRICE = Price(gpu_hour=1), Price(gpu_hour=3, gpu_type="H100")
RATES = {
    "no table": ([], CPUS_ONLY, None, ["cpu_hour"]),
    "cores come with GPUs": ([ANY_GPU_PRICE], TWO_SPOT_H100, 2, []),
    "cores with a price cost extra": ([ANY_GPU_PRICE, Price(cpu_hour=0.5)], TWO_SPOT_H100, 6, []),
    "a core price does not cover GPUs": ([Price(cpu_hour=0.5)], TWO_SPOT_H100, 4, ["gpu_hour for H100"]),
    "more conditions win": ([H100_PRICE, Price(gpu_hour=9, valid_from="2027-01-01")], TWO_SPOT_H100, 6, []),
    "the newest of equal prices wins": ([Price(gpu_hour=9, valid_from="2027-01-01"), ANY_GPU_PRICE], TWO_SPOT_H100, 18, []),
    "not yet valid": ([ANY_GPU_PRICE, Price(gpu_hour=9, valid_from="2028-01-01")], TWO_SPOT_H100, 2, []),
    "another label": ([ANY_GPU_PRICE, Price(gpu_hour=9, labels={"pool": "own"})], TWO_SPOT_H100, 2, []),
    "unknown GPU type": ([H100_PRICE], UNTYPED_GPU, None, ["gpu_hour for GPUs of unknown type"]),
    "the operator's GPU type": ([ANY_GPU_PRICE, H100_PRICE], HardwareShare(2, 8, (("gpu_type", "H100"),)), 6, []),
    "free is a price": ([Price(cpu_hour=0)], CPUS_ONLY, 0, []),
}


@pytest.mark.parametrize("case", RATES)
def test_the_most_specific_valid_price_sets_the_hourly_rate(case: str) -> None:
    prices, share, hourly, missing = RATES[case]
    assert compute_rate(prices, share, NOW) == HourlyRate(hourly, frozenset(missing))


def test_the_example_prices_of_the_guide_load_and_apply(tmp_path: Path) -> None:
    guide = (Path(__file__).parents[3] / "docs" / "how-to/costs.md").read_text()
    (tmp_path / "config.toml").write_text(guide.split("```toml")[1].split("```")[0])
    assert compute_rate(load_server_settings(tmp_path).prices, TWO_SPOT_H100, NOW).hourly == pytest.approx(2 * 1.2 + 8 * 0.04)


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        ("gpu_type = 'H100'", "prices.0: .*needs gpu_hour"),
        ("gpu_hour = -1", "prices.0.gpu_hour: .*equal to 0"),
        ("gpu_hour = nan", "prices.0.gpu_hour"),
        ("gpu_hour = 1\nvalid_from = 2027-01-01T10:30:00Z", "prices.0.valid_from: .*full hour"),
    ],
)
def test_a_bad_price_is_refused_with_its_field(tmp_path: Path, row: str, problem: str) -> None:
    (tmp_path / "config.toml").write_text(f"[[prices]]\n{row}")
    with pytest.raises(SettingsError, match=problem):
        load_server_settings(tmp_path)
