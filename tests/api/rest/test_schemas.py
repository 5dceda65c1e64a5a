"""The answers of the REST API, and what OpenAPI says about them."""

from __future__ import annotations

from typing_extensions import is_typeddict

from api.rest.serializers.jobs import serialize_rank
from api.rest.serializers.nodes import MAX_HISTORY_EVENTS
from keepstep import schemas as answers
from keepstep.protocol.report import ErrorReport
from orchestrator.core.spec.errors import MAX_PROBLEMS
from orchestrator.core.spec.job_spec import JobSpec
from tests.api.conftest import Running
from workers.contract.messages import RankReport, RankState
from workers.contract.timesheet import Bucket


def test_a_ranks_exception_is_shown_as_text() -> None:
    error = ErrorReport("ValueError", "no", "Traceback ...", "train.py:3 in main", raised_by_keepstep=True)
    shown = serialize_rank(RankReport(0, 0, "n0", 0, 1, 17, RankState.EXITED, exit_code=1, error=error))
    assert shown["error"] == {"type": "ValueError", "message": "no", "traceback": "Traceback ...", "place": "train.py:3 in main"}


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
