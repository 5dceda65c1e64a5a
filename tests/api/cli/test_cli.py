"""The command `keepstep` against a real server, as a user starts it."""

import http.server
import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from keepstep.client import Client
from keepstep.client.transport import CERTIFICATE_VARIABLES, PROXY_VARIABLES
from tests.api.cli.calls import job_file, keepstep
from tests.api.conftest import TOKEN, Running
from tests.api.job_logs import CANCELLED_LINE, Logs


@pytest.mark.slow
def test_submit_summarizes_the_upload(server: Running, tmp_path: Path) -> None:
    code = tmp_path / "code"
    code.mkdir()
    (code / ".gitignore").write_text("*.bin\n")
    for number in range(7):
        (code / str(number)).mkdir()
        (code / str(number) / "x.bin").write_bytes(b"x" * 1024 * number)
    path = str(job_file(tmp_path, working_dir="code"))
    done = keepstep("submit", "-d", "-f", path)
    expected = [
        "upload: 1 file, 6 B",
        "left out: 0/x.bin, 1/x.bin, 2/x.bin and 4 more: .gitignore line 1 (*.bin)",
    ]
    assert done.stderr.splitlines() == expected
    server.control.reconciler.once()
    assert keepstep("retry", done.stdout.strip(), "-d", "--working-dir", str(code)).returncode == 2  # it has not ended
    twice = keepstep("retry", done.stdout.strip(), "-d", "--working-dir", str(code), "--set", "working_dir=other")
    assert (twice.returncode, "use one of them" in twice.stderr) == (2, True)
    as_json = keepstep("submit", "-d", "--json", "-f", path)
    job = json.loads(as_json.stdout)
    assert (as_json.stderr, job["upload"]["files"], job["upload"]["bytes"]) == ("", 1, 6)
    assert job["upload"]["left_out"] == [{"rule": ".gitignore line 1 (*.bin)", "paths": ["0/x.bin", "1/x.bin", "2/x.bin"], "count": 7}]


def test_a_launcher_in_the_command_gets_a_hint(server: Running, tmp_path: Path) -> None:
    for command in ("torchrun a.py", "accelerate launch a.py", "python -m torch.distributed.run a.py", "python torchrun.py"):
        done = keepstep("job", "plan", "-f", str(job_file(tmp_path, framework="plain", command=command.split())))
        assert ("starts its own ranks" in done.stderr) == command.endswith("a.py")


def test_a_command_in_one_piece_gets_a_hint(server: Running, tmp_path: Path) -> None:
    (tmp_path / "a b.py").touch()
    (tmp_path / "run").touch()
    for command, hint in ((["python train.py --lr 1"], "[python, train.py, --lr, '1']"), (["python", "a b.py"], None), (["./run"], None)):
        done = keepstep("submit", "-d", "-f", str(job_file(tmp_path, command=command)))
        assert done.returncode == 0
        assert ("with spaces in its name" in done.stderr, hint is None or hint in done.stderr) == (hint is not None, True)


@pytest.mark.parametrize(
    ("name", "value", "message"),
    [
        ("HTTP_PROXY", "ftp://x", "error: HTTP_PROXY: Unknown scheme"),
        ("http_proxy", "http://x:port", "error: http_proxy: Invalid port"),
        ("ALL_PROXY", "socks5://x:1", "error: ALL_PROXY: Using SOCKS proxy"),
        ("HTTP_PROXY", "http://127.0.0.1:1", "does not answer through the proxy that HTTP_PROXY names"),
        ("SSL_CERT_FILE", "/nope", "error: SSL_CERT_FILE: cannot be read as certificates"),
        ("SSL_CERT_FILE", __file__, "error: SSL_CERT_FILE: cannot be read as certificates"),
        ("KEEPSTEP_SERVER", "http://x:port", "error: KEEPSTEP_SERVER: 'http://x:port' must be a URL"),
    ],
)
def test_a_bad_setting_of_the_environment_is_one_line(name: str, value: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for known in (*PROXY_VARIABLES, *CERTIFICATE_VARIABLES):
        monkeypatch.delenv(known, raising=False)
        monkeypatch.delenv(known.lower(), raising=False)
    done = keepstep("ls", **{"KEEPSTEP_SERVER": "http://keepstep.invalid", "KEEPSTEP_TOKEN": "x", name: value})
    assert (done.returncode, len(done.stderr.splitlines()), message in done.stderr) == (2, 1, True), done.stderr


def test_suspend_and_resume_say_in_which_state_the_job_is(server: Running) -> None:
    job_id = server.submit()["id"]
    assert keepstep("suspend", job_id).stdout == f"{job_id}: suspend requested; the job is PENDING\n"
    server.control.reconciler.once()
    assert keepstep("suspend", job_id).stdout == f"{job_id} SUSPENDED: suspended on request\n"
    waited = keepstep("wait", job_id, "--timeout", "0.1")
    assert (waited.returncode, "is suspended; still waiting" in waited.stderr, "is still SUSPENDED" in waited.stderr) == (4, True, True)
    assert json.loads(keepstep("resume", "--json", job_id).stdout)["state"] == "SUSPENDED"
    server.control.reconciler.once()
    assert server.http.get(f"/api/v1/jobs/{job_id}").json()["reason"] == "Queued"
    server.http.post(f"/api/v1/jobs/{job_id}/cancel")
    refused = keepstep("suspend", job_id)
    assert (refused.returncode, "it is being cancelled, and you cannot undo that" in refused.stderr) == (2, True)


@pytest.mark.slow
def test_a_submit_that_waits_prints_the_job_twice_as_json(server: Running, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "keepstep.cli.main", "submit", "--json", "--wait", "-f", str(job_file(tmp_path))]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as waits:
        assert waits.stdout is not None
        job = json.loads(waits.stdout.readline())
        server.http.post(f"/api/v1/jobs/{job['id']}/cancel")
        server.control.reconciler.once()
        assert json.loads(waits.communicate(timeout=60)[0]) == server.http.get(f"/api/v1/jobs/{job['id']}").json()
    assert waits.returncode == 3


@pytest.mark.slow
def test_logs_print_any_bytes_in_any_encoding(server: Running) -> None:
    logs = Logs(server)
    logs.write("🚀 \x1b[1mbold[/bold]\n".encode() + b"\xff\xfe\n")
    shown = keepstep("logs", logs.id, PYTHONIOENCODING="ascii", PYTHONUTF8="0")
    assert (shown.returncode, shown.stdout) == (0, "\\U0001f680 \x1b[1mbold[/bold]\n\\ufffd\\ufffd\n")
    logs.end()
    followed = keepstep("logs", "-f", logs.id)
    assert followed.returncode == 0
    assert followed.stdout == f"🚀 \x1b[1mbold[/bold]\n\ufffd\ufffd\n{CANCELLED_LINE}"
    assert followed.stderr == ""


@pytest.mark.exhaustive
def test_timestamps_are_local_for_people_and_utc_in_json(server: Running) -> None:
    logs = Logs(server, ranks=2)
    logs.write(b"no time\n", rank=1)
    logs.write(b"1970-01-01T00:00:00.000Z is text\n" * 10_000, rank=1, at=1.25)
    logs.write(b"last", at=2)
    logs.end()
    text = "Jan 1, 1970 09:00:01.250 [rank 1] 1970-01-01T00:00:00.000Z is text\n"
    for follow in ([], ["-f"]):
        shown = keepstep("logs", "--timestamps", *follow, logs.id, TZ="JST-9", PYTHONUTF8="1").stdout
        assert (
            shown == f"- [rank 1] no time\n{text * 10_000}Jan 1, 1970 09:00:02.000 [rank 0] last\nJan 1, 1970 09:01:00.000 {CANCELLED_LINE}"
        )
    assert json.loads(keepstep("logs", "-t", "--json", "--rank", "0", logs.id).stdout)["text"].startswith("1970-01-01T00:00:02.000Z last\n")


@pytest.fixture
def lossy_proxy(server: Running) -> Iterator[str]:
    """A proxy that forwards every request and drops the first reply to each POST."""
    dropped: set[str] = set()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            headers = {name: value for name, value in self.headers.items() if name.lower() != "host"}
            answer = httpx.post(server.address + self.path, content=body, headers=headers, trust_env=False)
            key = self.headers["Idempotency-Key"]
            if key not in dropped:
                dropped.add(key)
                self.connection.close()
                return
            self.send_response(answer.status_code)
            self.send_header("Content-Length", str(len(answer.content)))
            self.end_headers()
            self.wfile.write(answer.content)

        def log_message(self, *_: object) -> None:
            pass

    proxy = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=proxy.serve_forever, kwargs={"poll_interval": 0.05})
    thread.start()
    yield f"http://127.0.0.1:{proxy.server_port}"
    proxy.shutdown()
    thread.join()
    proxy.server_close()


@pytest.mark.slow
def test_lost_reply_does_not_submit_twice(server: Running, lossy_proxy: str) -> None:
    client = Client(lossy_proxy, TOKEN)
    job = client.submit(server.spec())
    client.close()
    assert [found["id"] for found in server.http.get("/api/v1/jobs").json()["items"]] == [job["id"]]
