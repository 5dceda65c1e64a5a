"""The whole OpenAPI document against a real server: every response must be documented.

Every call is generated from the document, valid and invalid ones, to a server whose jobs are in several states and to one that has none,
with the token and without. A simulated cluster stands behind these servers, so nothing is a reason for 503.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import hypothesis
import pytest
import schemathesis
from hypothesis import HealthCheck, Phase
from hypothesis import strategies as st
from schemathesis.specs.openapi.checks import (
    content_type_conformance,
    response_headers_conformance,
    response_schema_conformance,
    status_code_conformance,
)

from api.rest.routes import monitoring
from keepstep.snapshot.checkpoint_format import FOLDER, MANIFEST, folder_name
from orchestrator.jobs.model.actions import JobUpdate
from orchestrator.jobs.model.entities import Attempt, JobEvent
from orchestrator.jobs.model.states import AttemptState, JobState
from orchestrator.jobs.rules.lifecycle.group_spec import build_group_spec
from tests.api.conftest import TOKEN, Running
from tests.api.server_state import change_job
from tests.orchestrator.database.values import T0, checkpoint, incident, rank
from tests.simulation.clock import Dice, SimClock
from tests.simulation.cluster import SimCluster
from tests.simulation.group import SimGroup
from workers.contract.messages import NodePlace

CHECKS = [content_type_conformance, response_headers_conformance, response_schema_conformance, status_code_conformance]
ENDED_JOB = "ended"
STATE_BY_JOB_NAME = {
    "waits": JobState.PENDING,
    "trains": JobState.RUNNING,
    "mends": JobState.RECOVERING,
    "rests": JobState.SUSPENDED,
    ENDED_JOB: JobState.FAILED,
}
STEP = 17


@pytest.fixture
def cluster() -> SimCluster:
    return SimCluster(SimClock(), Dice(1, faults=False), nodes=3)


@pytest.fixture
def ready_server(server: Running, monkeypatch: pytest.MonkeyPatch) -> Running:
    """Its loop has made a pass, the only one: jobs stay as they are filled in."""
    monkeypatch.setattr(monitoring, "MAX_PASS_AGE_S", math.inf)
    server.control.reconciler.once()
    return server


def store_jobs(server: Running, cluster: SimCluster) -> list[str]:
    """Jobs in several states with a history; their names."""
    for name, state in STATE_BY_JOB_NAME.items():
        job_id = server.submit(name=name, command=["train", "1000"], resources={"processes_per_node": 2}, labels={"team": name})["id"]
        if state is JobState.PENDING:
            continue
        job = server.control.store.job(job_id)
        assert job is not None
        known = replace(
            job, state=state, reason="AnyReason", attempt=2, generation=3, step=STEP, best_step=18,
            metrics={"loss": float("nan")}, started_at=T0,
            unreachable_since=T0, open_incidents=(incident(job),), ended_at=T0 if state.final else None,
        )  # fmt: skip
        attempt = Attempt(job_id, 2, AttemptState.ENDED, (NodePlace(0, "node0"),), 1, 0, 2, T0, ranks=(rank(0), rank(1)), ended_at=T0)
        events = (JobEvent(job_id, T0, "RankKilled", "killed \ud800", "attempt-2", 1, 2, 3, 1),)
        folder = server.state_dir / "storage" / "jobs" / job_id / FOLDER / folder_name(STEP, 2, 3)
        folder.mkdir(parents=True)
        (folder / MANIFEST).write_text("{")
        made = checkpoint(job, STEP, url=str(folder))
        server.control.store.save_update(JobUpdate(known, attempt, events, (incident(job),), (made,)), server.control.lease.require())
        if state is JobState.RUNNING:
            group = SimGroup(
                build_group_spec(known, attempt, server.control.services.layout), 1, cluster.clock.now(), cluster.dice, cluster.storage
            )
            cluster.groups[group.key] = group
            while not group.ranks:
                cluster.clock.at += 1
                cluster.advance()
    return list(STATE_BY_JOB_NAME)


def operations(server: Running) -> Iterator[Any]:
    """From the document. Those that delete come last, and right before them retry: it makes another job of the same name, which waits."""
    document = server.http.get("/openapi.json").json()
    schema = schemathesis.openapi.from_dict(document)
    schema.config.update(base_url=server.address)
    found = [result.ok() for result in schema.get_all_operations()]
    assert len(found) > 20
    yield from sorted(found, key=lambda operation: (operation.method == "delete", operation.path.endswith("/retry")))


def find_violations(server: Running, refs: list[str], examples: int, token: str | None = TOKEN) -> dict[str, str]:
    """Return the contract violations by operation."""
    found = {}
    for operation in operations(server):
        run = hypothesis.settings(
            max_examples=examples, deadline=None, derandomize=True, database=None, phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )(hypothesis.given(st.data())(_caller(operation, refs, token)))  # fmt: skip
        try:
            run()
        except Exception as error:
            found[operation.label] = str(error)
    return found


def _caller(operation: Any, refs: list[str], token: str | None) -> Callable[[Any], None]:
    calls = st.one_of(*(operation.as_strategy(generation_mode=mode) for mode in schemathesis.GenerationMode))

    def call(data: st.DataObject) -> None:
        case = data.draw(calls)
        if refs and "ref" in case.path_parameters:
            case.path_parameters["ref"] = data.draw(st.sampled_from(refs))
        if refs and "name" in case.path_parameters:
            case.path_parameters["name"] = "node2"
        if "step" in case.path_parameters:
            case.path_parameters["step"] = data.draw(st.sampled_from([case.path_parameters["step"], STEP]))
        if "follow" in (case.query or {}) and case.path_parameters["ref"] != ENDED_JOB:
            del case.query["follow"]  # such a stream ends with its job
        answer = case.call(headers={"Authorization": f"Bearer {token}"} if token else {}, timeout=20)
        details = f"{case.as_curl_command()}\n{answer.status_code} {answer.text[:500]}"
        assert answer.status_code < 500, details
        case.validate_response(answer, checks=CHECKS)

    return call


def test_operation_ids_are_plain_and_unique(server: Running) -> None:
    paths = server.http.get("/openapi.json").json()["paths"]
    ids = [call["operationId"] for calls in paths.values() for call in calls.values()]
    assert paths["/api/v1/jobs"]["post"]["operationId"] == "submit_job"
    assert len(set(ids)) == len(ids)


def test_no_field_has_a_default_that_a_generated_client_would_send(server: Running) -> None:
    schemas = server.http.get("/openapi.json").json()["components"]["schemas"]
    fields = {(model, name): field for model, schema in schemas.items() for name, field in schema.get("properties", {}).items()}
    assert [key for key, field in fields.items() if "default" in field] == []
    assert fields["JobSpec", "priority"]["description"].endswith("Default: 50.")


@pytest.mark.slow
def test_every_example_is_accepted(ready_server: Running, cluster: SimCluster) -> None:
    store_jobs(ready_server, cluster)
    change_job(ready_server, ready_server.submit(name="over")["id"], state=JobState.CANCELLED)
    document = ready_server.http.get("/openapi.json").json()
    names = {"nodes": "node2", "projects": "vision", "targets": "on-call", "users": "ann"}
    refs = {"cancel": "waits", "retry": "over"}
    refused = []
    for path, calls in document["paths"].items():
        content = calls.get("post", {}).get("requestBody", {}).get("content")
        if content is None:
            continue
        parts = path.split("/")
        url = path.format(ref=refs.get(parts[-1], "trains"), name=names.get(parts[3]), exec_id="any")
        model = content["application/json"]["schema"]["$ref"].rpartition("/")[2]
        (example,) = document["components"]["schemas"][model]["examples"]
        if model in ("ExecRequest", "InputRequest"):  # they need real ranks: see tests/cluster/interfaces/test_curl.py
            continue
        if model == "InvitationRequest":  # it needs a server with TLS: see tests/api/joining/
            continue
        if url == "/api/v1/jobs/cancel":
            ready_server.submit(labels={"sweep": "tune"})
            url += "?label=sweep=tune"
        answers = [ready_server.http.post(url, json=example)]
        if "application/yaml" in content:
            answers.append(
                ready_server.http.post(url, content=content["application/yaml"]["example"], headers={"Content-Type": "application/yaml"})
            )
        refused += [(path, answer.text) for answer in answers if answer.is_error]
    assert refused == []


@pytest.mark.slow
def test_every_answer_is_in_the_document(ready_server: Running, cluster: SimCluster) -> None:
    assert find_violations(ready_server, store_jobs(ready_server, cluster), examples=1) == {}


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.usefixtures("no_refusal_delay")  # some generated requests leave out the token
@pytest.mark.parametrize("filled", [True, False])
def test_many_more_answers_are_in_the_document(ready_server: Running, cluster: SimCluster, filled: bool) -> None:
    assert find_violations(ready_server, store_jobs(ready_server, cluster) if filled else [], examples=300) == {}
