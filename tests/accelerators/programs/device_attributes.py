"""Changes the attributes of a callback in one more step, and prints them. ``metric`` as an argument adds a torchmetrics metric."""

import sys

import torch

import keepstep
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker

run = keepstep.start()
device, model = run.device, torch.nn.Sequential()
if "metric" in sys.argv:
    from torchmetrics import CatMetric, SumMetric

    model.extend([SumMetric(), CatMetric()]).to(device)
    for metric in model:
        metric.persistent(True)


class Callback:
    def __init__(self):
        self.total, self.history, self.device, self.stream = torch.zeros(2, device=device), [], None, None


callback = Callback()
addresses = [callback.total.data_ptr(), *(metric.sum_value.data_ptr() for metric in model[:1])]
run.restore(model=model, attributes=AttributeTracker({"callback": callback}, {}, lambda *warning: print(f"warning= {warning}")))
print(f"in_place= {addresses == [callback.total.data_ptr(), *(metric.sum_value.data_ptr() for metric in model[:1])]}")
value = torch.ones(2, device=device)
callback.total += value
callback.history.append(sum(callback.history, value))
callback.device, callback.stream = callback.device or device, (device.type != "cpu" and torch.Stream(device)) or None
for metric in model:
    metric.update(value)
print(f"found= {callback.device} {callback.total.tolist()} {[(str(one.device), one.tolist()[0]) for one in callback.history]}")
print(f"metrics= {[metric.compute().tolist() for metric in model]}")
run.step()
