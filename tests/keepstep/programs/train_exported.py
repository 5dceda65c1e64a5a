"""Trains for 3 steps, and saves what the script itself sees as expected-NAME.pt in the folder OUT. ARGS: a function below."""

import os
import sys

import torch
from torch import nn

import keepstep

OUT, RANK = os.environ["OUT"], int(os.environ["RANK"])


def network():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 5), nn.Linear(5, 1))  # 5 rows and 1 row split unevenly
    net[2].weight = net[0].weight
    net.register_buffer("halves", torch.randn(3, 2).bfloat16())
    torch.manual_seed(RANK)
    return net


def expect(name, state):
    if RANK == 0:
        torch.save(state, f"{OUT}/expected-{name}.pt")


def train(run, model):
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    run.restore(model=model, optimizer=optimizer)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 5).to(next(model.parameters()).dtype)).square().mean().backward()
        optimizer.step()
        run.step()
    return optimizer


def replicated():
    run, net = keepstep.start(), network()
    wrapped = nn.Sequential(*net[:3], torch.compile(net[3], backend="eager"))
    wrapped.register_buffer("halves", net.halves)
    with torch.compiler.set_stance("force_eager"):
        optimizer = train(run, torch.compile(nn.parallel.DistributedDataParallel(wrapped), backend="eager"))
    expect("model", net.state_dict())
    expect("optimizer", optimizer.state_dict())


def sharded():
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Shard

    run, net = keepstep.start(), network().bfloat16()
    fully_shard(net, shard_placement_fn=lambda weight: Shard(0))
    train(run, net)
    expect("model", {key: value.full_tensor() if isinstance(value, DTensor) else value for key, value in net.state_dict().items()})


def stages():
    run = keepstep.start()
    for number in (1, 2):
        train(run, net := nn.Linear(5, number))
        expect(f"stage{number}", net.state_dict())


def tiny_gpt():
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    return GPT2LMHeadModel(GPT2Config(vocab_size=11, n_positions=4, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0))


def transformers():
    from transformers import Trainer, TrainingArguments

    model = tiny_gpt()
    data = [dict.fromkeys(("input_ids", "labels"), torch.tensor([i % 11, 1, 2, 3])) for i in range(48)]
    arguments = TrainingArguments(OUT, use_cpu=True, max_steps=3, learning_rate=0.1, save_strategy="no")
    Trainer(model, arguments, train_dataset=data, callbacks=[keepstep.transformers.KeepStep()]).train()
    expect("model", model.state_dict())


def wrapped_transformers():
    """As in a LightningModule, the model is an attribute beside other layers."""
    run, wrapper = keepstep.start(), nn.ModuleDict({"backbone": tiny_gpt(), "head": nn.Linear(2, 2)})
    run.restore(model=wrapper)
    for _ in range(3):
        run.step()
    expect("model", wrapper["backbone"].state_dict())


def from_pretrained():
    from transformers import AutoModelForCausalLM

    model, problems = AutoModelForCausalLM.from_pretrained(f"{OUT}/pretrained", output_loading_info=True)
    assert not any(problems.values()), problems
    assert model.lm_head.weight is model.transformer.wte.weight
    expect("pretrained", model.state_dict())


globals()[sys.argv[1]]()
