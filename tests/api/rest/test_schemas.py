"""The answers of the REST API, and what OpenAPI says about them."""

from dataclasses import replace
from enum import Enum
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints, is_typeddict

import pytest
from pydantic import TypeAdapter

from api.rest import serializers
from api.rest.serializers import MAX_HISTORY_EVENTS, copy_fields
from keepstep import schemas as answers
from keepstep.schemas.formats import Time
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.spec.errors import MAX_PROBLEMS
from orchestrator.jobs.spec.job_spec import JobSpec
from tests.api.conftest import Running
from tests.orchestrator.database import values
from workers.contract.messages import Bucket


def serialize_full_values() -> list[tuple[type, Any]]:
    """Return the shape and the answer for a value of each kind, with its optional parts set."""
    update = values.full_step(values.retried(values.new_job()))
    assert update.attempt
    training = replace(update.job, state=JobState.RUNNING, unreachable_since=None)
    return [
        (answers.Job, serializers.serialize_job(training, [], "/folder", values.T0)),
        (answers.Event, serializers.serialize_event(update.events[0])),
        (answers.Attempt, serializers.serialize_attempt(update.attempt)),
        (answers.Rank, serializers.serialize_rank(values.rank(0))),
        (answers.Incident, serializers.serialize_incident(update.incidents[0], [], 1.5)),
        (answers.Checkpoint, serializers.serialize_checkpoint(values.tracked_checkpoint(training, 7, verified_at=values.T0))),
    ]


def list_alternatives(hint: Any) -> set[Any]:
    """Return the types and the literal values that a hint permits. An enum counts as its values."""
    if get_origin(hint) in (Union, UnionType):
        return set().union(*map(list_alternatives, get_args(hint)))
    if isinstance(hint, type) and issubclass(hint, Enum):
        return {member.value for member in hint}
    return {*get_args(hint)} if get_origin(hint) is Literal else {hint}


def test_answers_have_the_types_of_their_shapes() -> None:
    for shape, answer in serialize_full_values():
        assert TypeAdapter(shape).validate_python(answer, strict=True) == answer


def test_a_copied_field_has_the_same_type_on_both_sides(monkeypatch: pytest.MonkeyPatch) -> None:
    """This also covers the fields that are None in our values."""
    mismatches = []

    def compare_and_copy(shape: type, source: object, /, **derived: Any) -> Any:
        for name, hint in get_type_hints(shape).items():
            if name in derived:
                continue
            member = getattr(type(source), name, None)
            given = get_type_hints(member.fget)["return"] if isinstance(member, property) else get_type_hints(type(source))[name]
            permitted = list_alternatives(hint)
            if get_type_hints(shape, include_extras=True)[name] in (Time, Time | None):
                permitted ^= {str, float}
            strange = {one for one in list_alternatives(given) if one not in permitted and type(one) not in permitted}
            if strange:
                mismatches.append((shape.__name__, name, strange))
        return copy_fields(shape, source, **derived)

    monkeypatch.setattr(serializers, "copy_fields", compare_and_copy)
    serialize_full_values()
    assert mismatches == []


def test_openapi_has_the_docstrings_of_fields_and_their_figures_are_true(server: Running) -> None:
    schemas = server.http.get("/openapi.json").json()["components"]["schemas"]
    for name, field, words in (
        ("Ledger", "buckets", ", ".join(Bucket)),
        ("Node", "history", f"newest {MAX_HISTORY_EVENTS} events"),
        ("Cluster", "history", f"newest {MAX_HISTORY_EVENTS} alarms"),
        ("Problem", "errors", f"at most {MAX_PROBLEMS}."),
        ("Incident", "class", "restart budget"),
    ):
        assert words in schemas[name]["properties"][field]["description"], name
    assert schemas["Job"]["properties"]["created_at"]["format"] == "date-time"
    assert "every_steps" in schemas["CheckpointSettings"]["properties"]


def test_every_literal_of_an_answer_has_the_values_of_its_enum(server: Running) -> None:
    """A literal that matches no enum stays inline."""
    schemas = server.http.get("/openapi.json").json()["components"]["schemas"]
    fields = {
        (name, field): of for name in schemas if is_typeddict(vars(answers).get(name)) for field, of in schemas[name]["properties"].items()
    }
    assert [key for key, schema in fields.items() if "'enum'" in str(schema)] == [("Condition", "owner")]


def test_no_section_of_the_job_spec_has_the_name_of_an_answer() -> None:
    """OpenAPI has one namespace for both."""
    assert JobSpec.model_json_schema()["$defs"].keys() & vars(answers).keys() == set()
