"""Logs steps 1 to 6 to both trackers, with no code for restarts. Arguments: the name of a function below, then options."""

import os
import signal
import sys
import threading
import time

import mlflow
import torch
import wandb

import keepstep

LIBRARY, *OPTIONS = sys.argv[1:]
ROWS = [{"x": torch.ones(1)}] * 6
run = keepstep.start()


class Net(torch.nn.Linear):
    def forward(self, x):
        if f"kill:{run.steps}" in OPTIONS:
            time.sleep(2)  # the clients write in the background
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": super().forward(x).sum()}


def plain(net):
    wandb.init(name=time.strftime("run-%Y-%m-%d_%H-%M-%S"))
    assert mlflow.log_param("process", os.getpid()) == os.getpid()
    run.restore(model=net)
    for row in ROWS[run.steps :]:
        loss = net(**row)["loss"].item()
        wandb.log({"loss": loss})
        mlflow.log_metric("loss", loss, run.steps)
        run.step()


def moved(net):
    """It is asked to pause after step 3, and killed as soon as it does."""

    def kill():
        while status_page.read().phase != "paused":
            time.sleep(0.001)
        os.kill(os.getpid(), signal.SIGKILL)

    wandb.init()
    status_page = run._agent.status_page
    run.restore(model=net)
    status_page.pause_request = 3
    threading.Thread(target=kill).start()
    while True:
        wandb.log({f"after_{run.steps}": 1})
        mlflow.log_metrics({"loss": 1}, run.steps, synchronous=False)
        run.step()


def folds(_):
    for name in OPTIONS:
        with (
            wandb.init(name=name, id=f"mine-{os.environ['RANK']}" if name == "own" else None) as one,
            mlflow.start_run(run_name=name) as other,
        ):
            print(f"{name}= {one.id} {other.info.run_id} {one.settings.resume}")
            if name == "own":  # as if the server had sent the config from before the restart
                one.config.node = "a"
                one.config.update({"node": "b"})
                one.config["node"] = "c"
                one.config.node = "d"
                assert one.config.node == "d"


def transformers(net):
    from transformers import Trainer, TrainingArguments

    from keepstep.transformers import KeepStep

    options = {"use_cpu": True, "max_steps": 6, "logging_steps": 1, "save_strategy": "no", "disable_tqdm": True}
    config = TrainingArguments("out", report_to=["wandb", "mlflow"], run_name=f"at-{time.time()}", **options)
    Trainer(net, config, train_dataset=ROWS, callbacks=[KeepStep()]).train()


def lightning(net):
    from lightning.pytorch import LightningModule, Trainer, loggers

    from keepstep.lightning import KeepStep

    class Module(LightningModule):
        def training_step(self, batch):
            self.log_dict(result := self.net(**batch))
            return result

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    (module := Module()).net = net
    module.save_hyperparameters({"process": os.getpid()})
    store = os.environ["MLFLOW_TRACKING_URI"]
    used = [loggers.WandbLogger(), loggers.MLFlowLogger("Default", tracking_uri=store)]
    trainer = Trainer(max_steps=6, logger=used, log_every_n_steps=1, enable_checkpointing=False, callbacks=[KeepStep()])
    trainer.fit(module, torch.utils.data.DataLoader(ROWS))


if "broken" in OPTIONS:  # each patch that asks for a key now fails
    sys.modules["keepstep.integrations.trackers"].count = None
if "broken_config" in OPTIONS:
    sys.modules["keepstep.patches.trainers"].WANDB_CONFIG.needs["Config"] += " renamed"
globals()[LIBRARY](Net(1, 1))
