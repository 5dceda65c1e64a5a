"""The form that submits and retries jobs."""

import hashlib
import html
import re
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from api.http.body import DEFAULT_LIMIT
from orchestrator.jobs.model.entities import Job
from orchestrator.jobs.model.states import JobState
from tests.api.archives import zipped
from tests.api.awkward_texts import HOSTILE
from tests.api.conftest import Running
from tests.api.pages.conftest import Visitor
from tests.api.server_state import change_job

SPEC = "name: a\nframework: plain\ncommand: [python, train.py]\n"


def fields_of(page: httpx.Response) -> dict[str, str]:
    found = re.findall(r'<input[^>]* name="(\w+)"[^>]* value="([^"]*)"', page.text)
    return {name: html.unescape(value) for name, value in found + re.findall(r'<textarea name="(\w+)"[^>]*>\n([^<]*)', page.text)}


def post_form(visitor: Visitor, page: httpx.Response, code: bytes | None = None, **fields: str) -> httpx.Response:
    """Post the form of ``page``, with other values for ``fields``."""
    return visitor.post(page.url, data=fields_of(page) | fields, files={"code": ("" if code is None else "code.zip", code or b"")})


def stored_jobs(server: Running) -> list[Job]:
    return server.control.store.jobs(None, {}, 10, None)[0]


def test_the_plan_starts_nothing_and_a_double_click_starts_one_job(server: Running, visitor: Visitor) -> None:
    code = zipped("train.py")
    wrong = post_form(visitor, visitor.get("/submit"), code, spec="name: a")
    review = post_form(visitor, wrong, spec=SPEC + "working_dir: /etc")
    assert (wrong.status_code, review.status_code, stored_jobs(server)) == (422, 200, [])
    with ThreadPoolExecutor() as pool:
        places = set(pool.map(lambda _: post_form(visitor, review, stage="start").headers["location"], range(2)))
    (job,) = stored_jobs(server)
    assert places == {f"/jobs/{job.id}"}
    assert job.spec.bundle == hashlib.sha256(code).hexdigest(), "the upload survived the error"
    post_form(visitor, post_form(visitor, visitor.get("/submit"), spec=SPEC, code_of="a"), stage="start")
    assert [each.spec.bundle for each in stored_jobs(server)] == [job.spec.bundle] * 2


def test_errors_name_their_field_and_keep_the_text(server: Running, visitor: Visitor) -> None:
    form = visitor.get("/submit")
    for more, words in [
        ("resources: {nodes: 0}", "resources.nodes: is out of range"),
        ("priority: high", "priority: must be a whole number"),
        ("working_dir: /etc", "working_dir: a web page cannot read"),
        ("secrets: {PATH: null}", "secrets.PATH: has no value"),
        ("env: {PATH: null}", "env.PATH: has no value"),
        (f"bundle: {'a' * 64}", "bundle: the server does not have"),
        ("start_from: {job: b}", "start_from.job: no job"),
        ("x: !!python/name:os.system", "line 4, column 4"),
        (f"x: [&a {'a' * 9000}{', *a' * 200}]", "more than 1048576 bytes"),
        (f"'</textarea>{HOSTILE}': 1", "unknown field"),
    ]:
        answer = post_form(visitor, form, spec=SPEC + more, stage="start")
        assert (answer.status_code, fields_of(answer)["spec"]) == (422, SPEC + more)
        assert words in re.sub("<[^>]*>", "", answer.text)
        assert "<img" not in answer.text
    assert stored_jobs(server) == []


def test_uploads_are_checked(visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    form = visitor.get("/submit")
    assert "not a path inside the folder" in post_form(visitor, form, zipped("../x")).text
    assert "train.py is not in the job" in post_form(visitor, form, zipped("code/other.py")).text
    assert post_form(visitor, form, zipped("code/train.py")).status_code == 200
    assert "will not find train.py" in post_form(visitor, form, spec=SPEC).text
    assert post_form(visitor, form, zipped("x"), csrf="other").status_code == 403
    monkeypatch.setattr("api.http.body.CODE_LIMIT", DEFAULT_LIMIT)
    assert post_form(visitor, form, bytes(1024**2)).status_code == 413


def test_a_retry_keeps_secrets_without_showing_them(server: Running, visitor: Visitor) -> None:
    secrets = {"KEPT": "hidden-1", "NEW": "hidden-2", "GONE": "hidden-3"}
    parent = server.submit(name=HOSTILE, secrets=secrets, env={"HF_TOKEN": "hidden-4", "LR": "fast"}, priority=7)["id"]
    assert visitor.get(f"/jobs/{parent}/retry").status_code == 409
    change_job(server, parent, state=JobState.CANCELLED)
    form = visitor.get(f"/jobs/{parent}/retry")
    assert "You changed nothing" in post_form(visitor, form).text
    assert "no checkpoint of step 5" in post_form(visitor, form, step="5").text
    assert "hidden-" not in post_form(visitor, form, spec=SPEC + "env: &same {HF_TOKEN: null}\nlabels: *same").text
    text = re.sub("GONE: null|priority: 7", "", fields_of(form)["spec"]).replace("NEW: null", "NEW: typed").replace("fast", "slow")
    review = post_form(visitor, form, spec=text)
    again = post_form(visitor, review, stage="edit")
    assert fields_of(again)["spec"] == text
    assert not re.search("hidden-|<img", form.text + review.text + again.text)
    post_form(visitor, review, stage="start")
    job = stored_jobs(server)[0]
    assert (job.parent, job.spec.priority, job.spec.env) == (parent, 50, {"HF_TOKEN": "hidden-4", "LR": "slow"})
    assert server.control.services.jobs._secrets.decrypt_for_job(job.id, job.spec.secrets).values == {"KEPT": "hidden-1", "NEW": "typed"}


def test_broken_encodings_are_refused(visitor: Visitor) -> None:
    assert visitor.submit("/submit", spec=r'name: "\UFFFFFFFF"').status_code == 422
    body = '--b\r\nContent-Disposition: form-data; name="csrf"\r\n\r\n\\ud800\r\n--b--'
    for charset, status in (("utf-8", 403), ("unicode_escape", 400), ("undefined", 400)):
        headers = {"Content-Type": f"multipart/form-data; boundary=b; charset={charset}"}
        assert visitor.post("/submit", content=body, headers=headers).status_code == status
