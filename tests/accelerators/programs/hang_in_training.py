"""Trains with a plain loop, Lightning or Transformers, as its argument says. After two steps, a collective on the stand-in never ends."""

import ctypes
import sys

import torch
import torch.distributed as dist

import keepstep


class Model(torch.nn.Linear):
    calls = 0

    def forward(self, x, labels=None):
        self.calls += 1
        if self.calls == 3:
            print(f"timeout= {dist.group.WORLD._get_backend(x.device).options._timeout}")
            ctypes.c_int.in_dll(ctypes.CDLL(None), "fake_hang").value = 1
            dist.all_reduce(x)
            x.cpu()
        return {"loss": super().forward(x).sum()}


model, data = Model(4, 4), [{"x": torch.ones(4)}] * 64
if sys.argv[1] == "lightning":
    import lightning

    from keepstep.lightning import KeepStep

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    module = Module()
    module.model = model
    trainer = lightning.Trainer(strategy="ddp", devices=1, max_epochs=1, barebones=True, callbacks=[KeepStep()])
    trainer.fit(module, torch.utils.data.DataLoader(data))
elif sys.argv[1] == "transformers":
    import transformers

    from keepstep.transformers import KeepStep

    arguments = transformers.TrainingArguments("out", optim="sgd", max_grad_norm=0)
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=[KeepStep()]).train()
else:
    run = keepstep.start()
    run.restore(model=model.to(run.device))
    for sample in data:
        model(sample["x"].to(run.device))
        run.step()
