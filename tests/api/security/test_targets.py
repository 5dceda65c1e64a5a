"""Notifications reach real receivers: webhooks that verify signatures, a mail server and a chat. URLs stay secret."""

import email
import email.policy
import io
import json
import logging
import socket
import sys
from collections.abc import Iterator
from concurrent import futures
from dataclasses import replace
from typing import Any

import pytest
from aiosmtpd.controller import Controller
from standardwebhooks import Webhook, WebhookVerificationError

from keepstep import Client
from keepstep.client import ApiError
from orchestrator.database.vault import FernetVault
from orchestrator.jobs.model.states import JobState
from orchestrator.jobs.rules.lifecycle.decision import JobDecision
from orchestrator.notifications import service
from orchestrator.notifications.service import NotificationDispatcher, TargetService
from tests.api.cli.calls import keepstep
from tests.api.conftest import Running
from tests.api.monitoring import Receiver, receiving
from tests.api.security.conftest import Team
from tests.orchestrator.nodes.fleet import plan_needing_action
from tests.simulation.clock import SimClock


class Notifier:
    """A server's dispatcher with a clock that the test moves, and a receiver."""

    def __init__(self, server: Running, receiver: Receiver) -> None:
        self.server, self.receiver, self.clock = server, receiver, SimClock(server.control.clock.now())
        self.place = f"127.0.0.1:{receiver.server_port}/hush"
        self.restart(server.control.services.targets._vault)

    def restart(self, vault: FernetVault) -> None:
        outbox = self.server.control.store.outbox
        self.dispatcher = NotificationDispatcher(outbox, TargetService(outbox, vault, self.clock, None), self.clock)

    def fail_job(self, **spec: Any) -> str:
        control = self.server.control
        failing = JobDecision(control.store.job(self.server.submit(**spec)["id"]), None, self.clock.now())
        failing.set_job_state(JobState.FAILED, "UserError", "private output")
        return control.store.save_update(failing.build_update(), control.lease.require()).id

    def deliver(self, after_s: float = 0.0) -> dict[str, Any]:
        """Return the targets afterwards, by name."""
        self.clock.at += after_s
        assert not futures.wait(self.dispatcher.once(), 20).not_done
        return {target["name"]: target for target in self.server.http.get("/api/v1/targets").json()["items"]}


@pytest.fixture
def notifier(server: Running, caplog: pytest.LogCaptureFixture) -> Iterator[Notifier]:
    """Target URLs contain "hush". The teardown checks that no log, answer or database file reveals it."""
    caplog.set_level(logging.DEBUG)
    log = logging.StreamHandler(io.StringIO())  # at the root, as in a server; pytest's own also reads loggers that do not propagate
    logging.root.addHandler(log)
    with receiving() as receiver:
        yield Notifier(server, receiver)
    logging.root.removeHandler(log)
    assert [line for line in log.stream.getvalue().splitlines() if "hush" in line] == []
    assert "hush" not in server.http.get("/api/v1/audit").text + server.http.get("/api/v1/targets").text
    assert not any(b"hush" in file.read_bytes() or b"whsec_" in file.read_bytes() for file in server.state_dir.glob("keepstep.db*"))


@pytest.mark.slow
def test_a_webhook_is_signed_and_repeated_with_the_same_id(notifier: Notifier) -> None:
    Client().set_project("vision")
    secret = Client().add_target("hook", "vision", f"http://{notifier.place}")["secret"]
    job, _ = notifier.fail_job(project="vision"), notifier.fail_job()
    notifier.receiver.status = 503
    failed = notifier.deliver()["hook"]
    assert (failed["failing"], failed["waiting"], failed["last_error"]) == (True, 1, "the target answered with status 503")
    notifier.receiver.status = 204
    notifier.restart(notifier.server.control.services.targets._vault)
    assert notifier.deliver(59)["hook"] == failed
    healed = notifier.deliver(1)["hook"]
    assert healed == failed | {"failing": False, "waiting": 0, "last_sent_at": healed["last_sent_at"]}
    first, second = (
        Webhook(secret).verify(body, headers) | {"message": headers["webhook-id"]} for body, headers in notifier.receiver.requests
    )
    assert first == second
    assert (first["event"], first["job_id"], first["project"]) == ("JobFailed", job, "vision")
    body, headers = notifier.receiver.requests[0]
    with pytest.raises(WebhookVerificationError):
        Webhook(secret).verify(body.replace(b"failed", b"worked"), headers)


def test_a_storm_sends_one_message_per_minute(notifier: Notifier) -> None:
    Client().add_target("hook", "*", f"http://{notifier.place}")
    control, names = notifier.server.control, [f"gpu-{number}" for number in range(30)]
    for name in names:
        control.store.nodes.save(plan_needing_action(name, at=notifier.clock.now()), None)
        notifier.deliver(1)
    notifier.restart(control.services.targets._vault)
    assert notifier.deliver()["hook"]["waiting"] == 29
    assert notifier.deliver(60)["hook"]["waiting"] == 0
    assert [[item["node"] for item in message["items"]] for message in notifier.receiver.received] == [names[:1], names[1:]]
    lines = notifier.receiver.received[1]["text"].splitlines()
    assert (lines[0], lines[-1], len(lines)) == ("29 NodeNeedsAction", "And 19 more.", 12)


def test_a_user_hears_only_about_their_own_jobs(notifier: Notifier, team: Team) -> None:
    ann = team.add("ann", "submitter", "default")
    ann.post("/targets", json={"name": "mine", "url": f"http://{notifier.place}"}).raise_for_status()
    control = notifier.server.control
    own = JobDecision(replace(control.store.job(notifier.server.submit()["id"]), user="ann"), None, notifier.clock.now())
    own.set_job_state(JobState.FAILED, "UserError", "")
    control.store.save_update(own.build_update(), control.lease.require())
    notifier.fail_job()
    control.store.nodes.save(plan_needing_action("gpu-1", at=notifier.clock.now()), None)
    notifier.deliver()
    assert [item["job_id"] for message in notifier.receiver.received for item in message["items"]] == [own.job.id]


def test_a_user_manages_only_their_own_targets(notifier: Notifier, team: Team) -> None:
    Client().add_target("ops", "*", "https://example.com/hush")
    ann = team.add("ann", "submitter", "default")
    mine = {"name": "mine", "url": "https://example.com/hush"}
    assert ann.post("/targets", json=mine | {"project": "default"}).status_code == 403
    assert ann.post("/targets", json=mine).json()["user"] == "ann"
    assert [target["name"] for target in ann.get("/targets").json()["items"]] == ["mine"]
    assert ann.delete("/targets/ops").status_code == 404
    assert ann.post("/targets/ops/test").status_code == 404
    notifier.server.http.delete("/api/v1/users/ann").raise_for_status()
    assert [target["name"] for target in Client().targets()] == ["ops"]


@pytest.mark.slow
def test_a_silent_target_delays_no_other(notifier: Notifier, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        Client().add_target("a-silent", "*", f"http://127.0.0.1:{silent.getsockname()[1]}/hush")
        Client().add_target("b-sound", "*", f"http://{notifier.place}")
        notifier.fail_job()
        stuck, sound = notifier.dispatcher.once()
        sound.result(5)
        notifier.fail_job()
        notifier.deliver(60)
        assert (len(notifier.receiver.received), stuck.done()) == (2, False)
        monkeypatch.setattr(service, "SEND_S", 0.05)
        assert Client().test_target("a-silent") == {"sent": False, "error": "the target did not finish its answer within 0.05 s"}
    stuck.result(5)
    assert Client().targets()[0]["last_error"].startswith("the target cannot be reached")


class Mailbox:
    def __init__(self) -> None:
        self.answer, self.mails = "250 OK", []

    async def handle_DATA(self, server: object, session: object, envelope: Any) -> str:
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return self.answer


@pytest.mark.slow
def test_mail_and_chat_get_notifications_and_report_refusals(notifier: Notifier) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    client, mailbox = Client(), Mailbox()
    logging.getLogger("mail.log").setLevel(logging.ERROR)  # the receiver's own
    smtp = Controller(mailbox, hostname="127.0.0.1", port=port, server_hostname="mail")
    smtp.start()
    try:
        assert client.add_target("mail", "default", f"mailto://127.0.0.1:{port}?from=ks@example.com&to=hush@example.com")["secret"] is None
        client.add_target("chat", "default", f"mmost://{notifier.place}")
        job = notifier.fail_job(name="<!here> @all")
        assert [target["last_error"] for target in notifier.deliver().values()] == ["", ""]
        mailbox.answer, notifier.receiver.status = "550 hush", 403
        assert client.test_target("mail")["error"].startswith("the mail server answered with code 550")
        assert client.test_target("chat")["error"] == "the service answered with status 403"
    finally:
        smtp.stop()
    assert "cannot be reached" in client.test_target("mail")["error"]
    mail = mailbox.mails[0]
    assert mail["To"] == "hush@example.com"
    assert mail["Subject"].startswith("KeepStep: <!here> @all failed: UserError")
    assert (mail.get_content_type(), job in mail.get_content()) == ("text/plain", True)
    assert notifier.receiver.received[0]["text"].startswith("‹!here› @\u200ball failed: UserError. Fix the error")


@pytest.mark.slow
def test_bad_targets_are_refused_without_their_url(notifier: Notifier, monkeypatch: pytest.MonkeyPatch) -> None:
    def refusal(**fields: Any) -> str:
        with pytest.raises(ApiError) as caught:
            Client().add_target(**{"name": "new", "project": "default", "url": "https://example.com/hush"} | fields)
        assert "hush" not in json.dumps(caught.value.problem)
        return " ".join([caught.value.code, *(f"{error['field']}: {error['message']}" for error in caught.value.problem["errors"])])

    Client().add_target("old", "*", "https://example.com/hush")
    for url, words in {
        "syslog://hush": "must start with one of https://",
        "slack://a/b/hush?template=/etc/passwd": "option 1 is not allowed",
        "discord://hush": "is not a valid discord:// URL",
        "https://host:hush/": "has no valid host and port",
        "mailto://hush.example.com?from=k@example.com&to=a@example.com,b@example.com": "names 2 recipients",
    }.items():
        assert refusal(url=url).startswith(f"bad_target url: {words}")
    assert refusal(url=["https://hush"]).startswith("invalid_input url:")
    assert refusal(name="old") == "target_exists"
    assert refusal(name="webhook_url").startswith("bad_target name:")
    assert refusal(project="nowhere").startswith("project_not_found project:")
    assert "JobFailed" in refusal(events=["Failed"])
    assert refusal(events=["BreakerTripped"]).startswith("bad_target events:")
    monkeypatch.setitem(sys.modules, "apprise", None)
    assert "pip install 'keepstep[notices]'" in refusal(url="mmost://example.com/hush")


@pytest.mark.slow
def test_an_operator_adds_tests_lists_and_removes_a_target_by_command(
    notifier: Notifier, team: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    team.add("olga", "operator")
    monkeypatch.setenv("KEEPSTEP_TOKEN", team.tokens["olga"])
    monkeypatch.setattr(sys, "stdin", io.StringIO(f"http://{notifier.place}\n"))
    secret = json.loads(keepstep("project", "target", "add", "hook", "--project", "default", "--json").stdout)["secret"]
    assert keepstep("project", "target", "test", "hook").stdout == "Target hook accepted the test notice.\n"
    assert Webhook(secret).verify(*notifier.receiver.requests[0])["event"] == "Test"
    notifier.receiver.status = 400
    assert keepstep("project", "target", "test", "hook", "--json").returncode == 1
    notifier.fail_job()
    notifier.deliver()
    assert all(words in keepstep("project", "target", "list").stdout for words in ("failing", "hook last failed at", "status 400"))
    assert keepstep("project", "target", "remove", "hook").returncode == 0
    assert json.loads(keepstep("project", "target", "list", "--json").stdout)["items"] == []
    entries = [(entry["action"], entry["target"], entry["project"]) for entry in team.audit(user="olga")]
    assert entries == [(f"Target{verb}", "hook", "default") for verb in ("Add", "Test", "Test", "Remove")]
