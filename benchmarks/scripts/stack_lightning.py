"""Lightning with a sharding strategy, with no line for KeepStep."""

from glob import glob

import lightning
import torch
from lightning.pytorch import callbacks, strategies
from stack import BATCH, EVERY, args, deepspeed_config, finish_step, llama, print_weights, samples
from torch.distributed.fsdp import fully_shard


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.llama = llama()

    def configure_model(self):
        for module in [*self.llama.model.layers, self.llama] if args.sharding == "fsdp" else ():
            fully_shard(module, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

    def training_step(self, batch):
        return self.llama(**batch).loss

    def on_train_batch_end(self, *_):
        finish_step(self.global_step)

    def on_train_end(self):
        print_weights(self)


class DeepSpeedOnCpus(strategies.DeepSpeedStrategy):
    setup_environment = strategies.DDPStrategy.setup_environment  # its own insists on CUDA


if args.sharding == "fsdp":
    strategy = strategies.ModelParallelStrategy(2, 1)
else:
    strategy = DeepSpeedOnCpus(config=deepspeed_config(), parallel_devices=[torch.device("cpu", 0)])
savers = [callbacks.ModelCheckpoint("out", "{step:09}", every_n_train_steps=EVERY, save_top_k=-1)] if args.own_checkpoints else []
settings = {"max_steps": args.steps, "callbacks": savers, "enable_checkpointing": args.own_checkpoints, "enable_progress_bar": False}
trainer = lightning.Trainer(accelerator="cpu", devices=1, num_nodes=2, strategy=strategy, logger=False, **settings)
trainer.fit(Module(), torch.utils.data.DataLoader(samples(), BATCH, shuffle=True), ckpt_path=max(glob("out/*"), default=None))
