"""Trains for STEPS steps and prints each batch. Arguments: STEPS, then accelerate, transformers, trl or lightning, then options.

Each sample that is read adds a byte to the file ``reads``. ``kill:N`` ends all ranks during the step after step N.
"""

import multiprocessing
import os
import signal
import sys

import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

import keepstep
from keepstep.patches.pytorch import STATEFUL_LOADER

multiprocessing.set_start_method("fork")  # other kinds of workers would run this file again

STEPS, LIBRARY, *OPTIONS = int(sys.argv[1]), *sys.argv[2:]
ROWS, BATCH, WORKERS = 6001 if LIBRARY == "trl" else 601, 12, 2 if "workers" in OPTIONS else 0
run = keepstep.start()
torch.manual_seed(1)
for kind in STATEFUL_LOADER.needs.keys() & OPTIONS:
    STATEFUL_LOADER.needs[kind] += " renamed"


def read(n):
    with open("reads", "a") as file:
        file.write(".")
    return {"input_ids": [n, n]}


def rows(shards):
    return ({"n": n} for shard in shards for n in range(shard, ROWS - ("even" in OPTIONS), 4))


class Table:
    def __len__(self):
        return ROWS

    def __getitem__(self, n):
        return read(n)


class Stream(IterableDataset):
    done = passes = 0

    def __iter__(self):
        for n in range(get_worker_info().id if WORKERS else 0, ROWS, WORKERS or 1)[self.done :]:
            self.done += 1
            yield read(n + self.passes)
        self.done, self.passes = 0, self.passes + 1

    def state_dict(self):
        return {"done": self.done, "passes": self.passes}

    def load_state_dict(self, state):
        vars(self).update(state)


def dataset():
    if "datasets" not in OPTIONS:
        return Stream() if "stream" in OPTIONS else Table()
    import datasets

    stream = datasets.IterableDataset.from_generator(rows, gen_kwargs={"shards": [0, 1, 2, 3]})
    stream = stream.shuffle(seed=1, buffer_size=40) if "shuffled" in OPTIONS else stream
    seen = set()
    stream = stream.filter(lambda row: row["n"] not in seen and not seen.add(row["n"])) if "unique" in OPTIONS else stream
    return stream.map(read, input_columns="n", remove_columns="n")


def collate(samples):
    noise = torch.randint(9, ()) if "noise" in OPTIONS else 0
    return {"input_ids": torch.tensor([sample["input_ids"] for sample in samples]) + noise}


def loader():
    data, kind = dataset(), StatefulDataLoader if "stateful" in OPTIONS else DataLoader
    return kind(data, BATCH, shuffle=isinstance(data, Table), num_workers=WORKERS, collate_fn=collate)


def show(ids):
    if f"kill:{run.steps}" in OPTIONS:
        torch.distributed.barrier()
        os.kill(os.getpid(), signal.SIGKILL)
    print(f"step={run.steps + 1} {ids.flatten().tolist()} {torch.rand(())}", flush=True)


class Net(torch.nn.Linear):
    def forward(self, input_ids):
        show(input_ids)
        return {"loss": super().forward(input_ids / ROWS).square().mean()}


def with_accelerate(net):
    from accelerate import Accelerator, DataLoaderConfiguration

    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(use_stateful_dataloader="stateful" in OPTIONS))
    model, optimizer, data = accelerator.prepare(net, torch.optim.SGD(net.parameters(), 0.1), loader())
    run.restore(model=model, optimizer=optimizer, elastic="elastic" in OPTIONS, **{} if "bare" in OPTIONS else {"data": data})
    for _ in range(data.iteration, 2):
        for batch in data:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            run.step()
            if run.steps == STEPS:
                return net
        optimizer.param_groups[0]["lr"] /= 2
    return net


def with_transformers(net):
    import transformers

    from keepstep.transformers import KeepStep

    options = {"use_cpu": True, "max_steps": STEPS, "save_strategy": "no", "disable_tqdm": True, "dataloader_num_workers": WORKERS}
    if LIBRARY == "trl":
        import trl

        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        net = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=ROWS, **sizes))
        net.get_input_embeddings().register_forward_pre_hook(lambda _, inputs: show(inputs[0]))
        config = trl.SFTConfig("out", bf16=False, packing=True, max_length=24, gradient_checkpointing=False, **options)
        tokenizer = transformers.BertTokenizer(eos_token="[SEP]")
        trl.SFTTrainer(net, config, train_dataset=dataset(), processing_class=tokenizer, callbacks=[KeepStep()]).train()
    else:
        config = transformers.TrainingArguments("out", per_device_train_batch_size=BATCH, **options)
        config.accelerator_config.dispatch_batches = "even" not in OPTIONS
        transformers.Trainer(net, config, collate, dataset(), callbacks=[KeepStep()]).train()
    return net


def with_lightning(net):
    import lightning

    from keepstep.lightning import KeepStep

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    (module := Module()).net = net
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    data = loader()
    if "held" in OPTIONS:
        module.data = data
    lightning.Trainer(max_steps=STEPS, callbacks=[KeepStep()], **quiet).fit(module, data)
    return net


trained = {"accelerate": with_accelerate, "lightning": with_lightning}.get(LIBRARY, with_transformers)(Net(2, 1))
print("weights=", [weight.sum().item() for weight in trained.parameters()])
