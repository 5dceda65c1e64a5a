"""The large training with KeepStep's API. It notes how long each step waited for its snapshot, and what a restore cost."""

import os
import time

import psutil
from large_training import LargeTraining

import keepstep


def agent_cpu_s() -> float:
    return sum(psutil.Process(int(os.environ["KEEPSTEP_AGENT_PID"])).cpu_times()[:2])


def main() -> None:
    agent_began = agent_cpu_s()
    run = keepstep.start()
    training = LargeTraining()
    began = time.process_time()
    source = run.restore(model=training.model, optimizer=training.optimizer).source
    costs = {"rank_cpu_s": time.process_time() - began, "agent_cpu_s": agent_cpu_s() - agent_began}
    training.note(source=source, size=training.size, shm=os.environ["KEEPSTEP_SHM"], **costs)
    updates: list[float] = []
    training.optimizer.register_step_pre_hook(lambda *_: updates.append(time.perf_counter()))  # it runs after KeepStep's wait
    while not run.should_stop:
        training.backward(run.steps + 1)
        began = time.perf_counter()
        training.optimizer.step()
        waited_s, digest = updates[-1] - began, training.digest()
        began = time.perf_counter()
        run.step()
        stall_s, snapshots = waited_s + time.perf_counter() - began, run._snapshots
        newest = flight.draft.header.step if (flight := snapshots.background.async_copy) else snapshots.newest_step
        training.finished(run.steps, digest=digest, **({"stall_s": stall_s} if newest == run.steps else {}))


if __name__ == "__main__":
    main()
