"""Trains a tiny Llama with FSDP until it is cancelled, and prints the sum of its weights after each step."""

import time

import torch
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

import keepstep

run = keepstep.start()
torch.manual_seed(0)
model = LlamaForCausalLM(LlamaConfig(vocab_size=33, hidden_size=16, intermediate_size=24, num_hidden_layers=2, num_attention_heads=2))
for module in (*model.model.layers, model):
    fully_shard(module)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
run.restore(model=model, optimizer=optimizer)
while True:
    tokens = torch.randint(33, (2, 8))
    model(tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    total = sum(weight.full_tensor().double().sum().item() for weight in model.parameters())
    print(f"step {run.steps + 1} has the sum {total!r}", flush=True)
    run.step()
    time.sleep(0.2)
