"""Ledger and usage through REST, the client, the command line and Prometheus."""

import csv
from pathlib import Path

import pytest

from keepstep.cli.commands import costs
from keepstep.client import client
from keepstep.common.formatting import BUCKETS
from orchestrator.costs.rules.prices import Price
from orchestrator.costs.rules.totals import WASTES
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.server_state import set_prices
from tests.orchestrator.database.placed_jobs import DONE, PlacedJob, sheet
from workers.contract.messages import TIMED_BUCKETS, Bucket


@pytest.fixture
def billed_server(server: Running) -> Running:
    store, fence = server.control.store, server.control.lease.require()
    spent = sheet(startup=90, productive=25200, data_wait=8640, checkpoint=270, recovery=360, repeated_steps=1440, steps=50_000)
    PlacedJob(store, "job-a", fence, name="resnet", labels={"team": "vision"}).report(spent, **DONE)
    PlacedJob(store, "job-b", fence, name="plain", labels={"team": "speech"}).report(sheet(unmeasured=3600), **DONE)
    return server


def test_ledger_and_usage_have_the_same_figures_for_a_job(billed_server: Running) -> None:
    set_prices(billed_server, Price(gpu_hour=3))
    found = client.Client().ledger("resnet")
    expected = {"held_seconds": 36000, "gpu_hours": 20, "cost": 60, "cost_of_failures": 3, "cost_per_1000_steps": 1.2, "goodput": 0.7}
    for figures in (found, *found["attempts"], client.Client().usage()["items"][0]):
        assert {name: figures[name] for name in expected} == pytest.approx(expected)
        assert (sum(figures["buckets"].values()), figures["largest_waste"]["kind"]) == (36000, "data_wait")
    assert found["queued_seconds"] == 600
    assert 'keepstep_cost{bucket="unmeasured",currency="USD"} 6.0' in billed_server.http.get("/metrics").text


def test_the_guide_shows_what_the_commands_print(billed_server: Running) -> None:
    set_prices(billed_server, Price(gpu_hour=3))
    guide = (Path(__file__).parents[4] / "docs" / "how-to/costs.md").read_text()
    for example in guide.split("```\n$ keepstep ")[1:]:
        command, *lines = example.split("```")[0].splitlines()
        assert set(lines) - {"..."} <= set(keepstep(*command.split()).stdout.splitlines())
    assert all(f"| `{bucket}` | {BUCKETS[bucket]} |" in guide for bucket in Bucket)


def test_missing_prices_are_named(billed_server: Running) -> None:
    found = client.Client().ledger("plain")
    assert [found[name] for name in ("cost", "cost_of_failures", "currency", "goodput")] == [None] * 4
    assert "lost to failures  5.0 %\n" in keepstep("usage", "resnet").stdout
    set_prices(billed_server, Price(gpu_hour=3, valid_from="2027-01-16"))
    text = keepstep("usage", "--group-by", "day").stdout
    assert all(part in text for part in ("at least 60.00 USD", "missing: gpu_hour for H100", "2027-01-15  no price"))


def test_usage_has_pages_and_a_span_of_time(billed_server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "PAGE", 1)
    assert [group["name"] for group in client.Client().usage()["items"]] == ["resnet", "plain"]
    first = client.Client().usage(since="2027-01-16", until="2027-01-16T01:00Z", limit=1)
    assert (len(first["items"]), first["total"]["held_seconds"]) == (1, pytest.approx(5400))
    assert "none held any nodes" in keepstep("usage", "--to", "2020-01-01").stdout


def test_csv_has_every_row_and_names_missing_prices(billed_server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    def rows(*options: str) -> list[dict[str, str]]:
        return list(csv.DictReader(keepstep("usage", "--csv", *options).stdout.splitlines()))

    monkeypatch.setattr(client, "PAGE", 1)
    monkeypatch.setattr(costs, "ROWS", 1)
    assert [(row["cost"], row["missing_prices"]) for row in rows()] == [("", "gpu_hour for H100")] * 2
    set_prices(billed_server, Price(gpu_hour=3))
    (row,) = rows("--group-by", "label:team", "--limit", "1")
    assert [row["key"], float(row["cost"]), float(row["data_wait_seconds"])] == pytest.approx(["vision", 60, 8640])
    assert keepstep("usage", "--csv", "--to", "2020-01-01").stdout.splitlines() == [",".join(row)]
    assert "choose one" in keepstep("usage", "--csv", "--json").stderr


def test_client_and_server_agree_on_the_buckets() -> None:
    assert {bucket for buckets, _, _ in WASTES.values() for bucket in buckets} == {*Bucket} - {Bucket.PRODUCTIVE}
    assert set(costs.TIMED) == set(TIMED_BUCKETS)
