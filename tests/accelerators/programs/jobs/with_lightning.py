"""Trains with Lightning, which learns about the simulated device through its interfaces for accelerators and strategies."""

import os

import lightning
import torch
from held import STEPS, Model, hold, report, samples
from lightning.pytorch.accelerators import Accelerator
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from keepstep.lightning import KeepStep


class Simulated(Accelerator):
    name = staticmethod(lambda: "sim")
    setup_device = staticmethod(torch.accelerator.set_device_index)
    teardown = staticmethod(torch.accelerator.empty_cache)
    is_available = staticmethod(torch.accelerator.is_available)
    auto_device_count = staticmethod(torch.accelerator.device_count)
    parse_devices = staticmethod(int)
    get_parallel_devices = staticmethod(lambda count: [torch.device("sim", index) for index in range(count)])


class SimulatedDDP(DDPStrategy):
    def determine_ddp_device_ids(self):
        return None  # with ids, Lightning would create a CUDA stream


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = Model()

    def training_step(self, batch):
        assert all(value.device == self.device for value in self.trainer.callback_metrics.values()), "a restored metric is on the CPU"
        return self.model(**batch)

    def on_train_batch_end(self, *_):
        hold(self.global_step)

    def validation_step(self, batch):
        self.log("held_out", self.model(**batch)["loss"], sync_dist=True, reduce_fx="sum")

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


module, per_node = Module(), int(os.environ["LOCAL_WORLD_SIZE"])
trainer = lightning.Trainer(
    accelerator=Simulated(),
    strategy=SimulatedDDP(),
    devices=per_node,
    num_nodes=int(os.environ["WORLD_SIZE"]) // per_node,
    max_steps=STEPS,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    callbacks=[KeepStep()],
)
trainer.fit(module, DataLoader(samples(), batch_size=4, shuffle=True), DataLoader(samples(), batch_size=20))
report(module.parameters())
