"""A hand-written loop on one rank. The argument names its habit."""

import queue
import sys
import threading

import torch
import witness
from network import Network, make_samples

import keepstep
from keepstep.data import Batches, prefetch


def read_ahead(batches):
    ready = queue.Queue(2)

    def fill():
        for batch in batches:
            ready.put(batch)

    threading.Thread(target=fill, daemon=True).start()
    while True:
        yield ready.get()


habit = sys.argv[1]
run = keepstep.start()
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.8**step)
average = torch.optim.swa_utils.AveragedModel(model)
data = Batches(40, 8, seed=1)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule, "average": average, "data": data}
parts.pop(habit.removeprefix("forgets_"), None)
run.restore(**parts)
if habit == "resets_rate":
    optimizer.param_groups[0]["lr"] = 0.01
workers = {"num_workers": 2, "multiprocessing_context": "fork"} if habit == "loader_workers" else {}  # others would run this file again
batches = data.loader(make_samples(), **workers).forever()
if habit == "prefetch_thread":
    batches = read_ahead(batches)
if habit == "prefetch":
    batches = prefetch(batches)
while run.steps < 20 and not run.should_stop:
    optimizer.zero_grad()
    for _ in range(2 if habit == "accumulation" else 1):
        model(**next(batches))["loss"].backward()
    optimizer.step()
    schedule.step()
    average.update_parameters(model)
    witness.note_step(run.steps + 1)
    run.step()
witness.print_weights(average.parameters())
