"""Reports metrics while the simulated device falls behind. The argument names the case."""

import gc
import os
import signal
import sys
import time
import weakref
from pathlib import Path

import pytest
import simulated_device
import torch
from torch.distributed.tensor import DTensor, Partial, init_device_mesh

import keepstep
from keepstep.protocol.status_page import StatusPage

run = keepstep.start()
run.restore(weight=torch.ones(2, device=run.device))
status_page = StatusPage.open(Path(os.environ["KEEPSTEP_SHM"], f"board-{run.rank}"))
loss = torch.zeros((), device=run.device)
simulated_device.is_slow = True


def train(steps):
    for _ in range(steps):
        run.step(loss=loss.fill_(run.steps + 1))
        loss.fill_(-1)


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def kinds():
    run.step()
    weight, side = torch.ones(1, device=run.device, requires_grad=True), torch.Stream()
    hidden = weight * 3
    graph, whole = weakref.ref(hidden), torch.full((1, 1), 2**40 + 1, device=run.device)
    partial = DTensor.from_local(weight * 7, init_device_mesh("sim", (1,)), [Partial()])
    waits = simulated_device.counts["syncs"]
    run.step(
        graph=hidden * hidden, half=weight.bfloat16() / 4, whole=whole, flag=weight > 0, partial=partial, host=torch.tensor(5), rate=0.5
    )
    print(f"between= {time.time()}")
    run.step(rate=0.25)
    with side:
        run.step(side=torch.full((), 8.0, device=run.device))
    del hidden
    gc.collect()
    assert graph() is None
    assert simulated_device.counts["syncs"] == waits
    assert status_page.read().metrics == {}


def logs():
    run.step()
    waits = simulated_device.counts["syncs"]
    run.add_trainer_logs({"grad_norm": loss / 0} | {f"class_{i}": loss for i in range(400)})
    run.step(loss=loss)
    assert simulated_device.counts["syncs"] == waits


def errors():
    for bad in (torch.ones(2, device=run.device), torch.ones((), dtype=torch.complex64, device=run.device), "1"):
        with pytest.raises(ValueError, match="metric 'bad' is a"):
            run.step(loss=loss, bad=bad)
    with pytest.raises(ValueError, match="Pass fewer values"):
        run.step(**{f"metric_{i}": loss for i in range(500)})


def catches_up():
    train(5)
    simulated_device.is_slow = False
    for _ in range(7):
        run.step()
    kill()


def exits():
    train(5)
    torch.optim.SGD([loss]).step()  # another step has begun, so no last snapshot follows


def fails():
    train(5)
    simulated_device.is_slow = False
    raise RuntimeError("on purpose")


def fails_on_a_stuck_device():
    train(5)
    raise RuntimeError("on purpose")


def evaluates():
    train(5)
    with run.phase("eval"):
        kill()


def ends_stage():
    exits()
    keepstep.start()
    kill()


def pauses():
    status_page.pause_request = 5
    signal.signal(signal.SIGALRM, lambda *_: status_page.read().phase == "paused" and kill())
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    train(9)


def is_killed():
    train(5)
    kill()


def diverges():
    train(2)
    for _ in range(3):
        run.step(loss=loss / 0)
    kill()


globals()[sys.argv[1]]()
