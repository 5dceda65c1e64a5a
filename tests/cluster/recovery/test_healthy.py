"""Healthy jobs that make no step for a while: none is harmed, and all their work is done exactly once.

Each kind of work lasts longer than KeepStep waits before it looks at the ranks.
"""

import re

import pytest

from tests.cluster.conftest import Job, Server

pytestmark = [pytest.mark.cluster, pytest.mark.exhaustive, pytest.mark.timeout(1200)]

TORCH = """
import contextlib, http.server, os, subprocess, sys, tempfile, threading, time, urllib.request
import torch, keepstep
import torch.distributed as dist

SECONDS = 12

def evaluate():
    until = time.time() + SECONDS
    while time.time() < until:
        model(torch.ones(64, 8))

def sleep():
    time.sleep(SECONDS)

def save():
    until = time.time() + SECONDS
    while time.time() < until:
        with tempfile.TemporaryFile() as file:
            torch.save(torch.zeros(4_000_000), file)
            os.fsync(file.fileno())

SERVER = '''
import http.server, time
class Slow(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.end_headers()
        for _ in range(6): self.wfile.write(b"x"); self.wfile.flush(); time.sleep(2)
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"])); time.sleep(12); self.send_response(200); self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Slow); print(server.server_port, flush=True); server.handle_request()
'''

def transfer(data=None):
    with subprocess.Popen([sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True) as server:
        urllib.request.urlopen(f"http://127.0.0.1:{int(server.stdout.readline())}/", data=data).read()

def download():
    transfer()

def upload():
    thread = threading.Thread(target=transfer, args=(b"x" * 1_000_000,))
    thread.start()
    thread.join()

def build():
    program = f"import time; until = time.time() + {SECONDS}\\nwhile time.time() < until: compile('x = 1', '', 'exec')"
    subprocess.run([sys.executable, "-c", program], check=True)

kind, announced, where = sys.argv[1:]
run = keepstep.start()
model = torch.nn.Linear(8, 1)
run.restore(model=model)

def work(step):
    if step not in (9, 10):
        return
    if run.rank == 0:
        with run.phase("eval") if announced == "announced" else contextlib.nullcontext():
            globals()[kind]()
        print("did", step, flush=True)
    dist.barrier()

while run.steps < 30:
    if run.steps % 10 == 0 and where == "epoch":
        work(run.steps)
    time.sleep(0.02)
    if run.steps % 10 == 9 and where == "before":
        work(run.steps)
    run.step()
    if run.steps % 10 == 0 and where == "after":
        work(run.steps)
if where == "end":
    dist.barrier()
    if run.rank == run.world_size - 1:
        time.sleep(SECONDS * 2)
        print("did end", flush=True)
"""
KERAS = """
import time
import keras, numpy as np, keepstep
from keepstep.data import Batches
from keepstep.keras import KeepStep

run = keepstep.start()
with run.strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
data = Batches((np.ones((40, 2), "float32"), np.ones((40, 1), "float32")), batch_size=8, seed=1)

class Report(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        if epoch == 1:
            time.sleep(12)
            print("did", epoch, flush=True)

model.fit(data.dataset(), epochs=3, verbose=0, callbacks=[KeepStep(run, data=data), Report()])
"""
# The kind of work, whether `run.phase` announces it, its place in the loop, and the number of ranks.
JOBS = [
    ("sleep", "-", "end", 2), ("sleep", "-", "end", 1),
    ("evaluate", "announced", "before", 2), ("evaluate", "-", "after", 2), ("sleep", "-", "before", 2), ("sleep", "-", "epoch", 1),
    ("save", "-", "before", 2), ("download", "-", "before", 2), ("upload", "-", "before", 1), ("build", "-", "epoch", 2),
]  # fmt: skip


def submit(server: Server) -> dict[str, Job]:
    small = {"nodes": 1, "cpus_per_node": 0.05, "memory_gb": 0.1}
    return {"keras": server.submit({"train.py": KERAS}, framework="tensorflow", resources=small)} | {
        " ".join(map(str, how)): server.submit(
            {"train.py": TORCH}, command=["python", "train.py", *how[:3]], resources={"processes_per_node": how[3], **small}
        )
        for how in JOBS
    }


def test_work_between_steps_is_done_once_and_no_job_is_harmed(server: Server) -> None:
    jobs = submit(server)
    ended = {name: job.wait(1000) for name, job in jobs.items()}
    for name, job in jobs.items():
        assert (ended[name]["state"], ended[name]["restarts"], job.items("incidents")) == ("SUCCEEDED", 0, []), name
        did = re.findall(r"did \w+", "".join(job.log(rank) for rank in range(2 if " 2" in name else 1)))
        assert len(did) == len(set(did)) == 1, (name, did)
