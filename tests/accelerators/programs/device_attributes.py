"""Changes the attributes of a callback in one more step, and prints them."""

import torch

import keepstep
from keepstep.integrations.trainers.attribute_tracking import AttributeTracker

run = keepstep.start()
device = run.device


class Callback:
    def __init__(self):
        self.total, self.history, self.device, self.stream = torch.zeros(2, device=device), [], None, None


callback = Callback()
address = callback.total.data_ptr()
run.restore(attributes=AttributeTracker({"callback": callback}, {}, lambda *warning: print(f"warning= {warning}")))
print(f"in_place= {address == callback.total.data_ptr()}")
value = torch.ones(2, device=device)
callback.total += value
callback.history.append(sum(callback.history, value))
callback.device, callback.stream = callback.device or device, (device.type != "cpu" and torch.Stream(device)) or None
print(f"found= {callback.device} {callback.total.tolist()} {[(str(one.device), one.tolist()[0]) for one in callback.history]}")
run.step()
