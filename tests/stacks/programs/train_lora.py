"""Trains one kind of LoRA for three steps. It leaves the base model, PEFT's own files and the final logits in the current folder."""

import os
import sys

import torch
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM

import keepstep

OPTIONS = {
    "dora": {"use_dora": True},
    "head": {"modules_to_save": ["lm_head"]},
    "embedding": {"target_modules": ["embed_tokens", "q_proj"]},
    "tokens": {"trainable_token_indices": [1, 2]},
    "bias": {"bias": "lora_only"},
}
case, run = sys.argv[1], keepstep.start()
sizes = {"vocab_size": 30, "hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}
torch.manual_seed(0)
LlamaForCausalLM(LlamaConfig(**sizes, attention_bias=True)).save_pretrained("base")
base = LlamaForCausalLM.from_pretrained(os.path.abspath("base"))
if case == "resized":
    base.resize_token_embeddings(32, mean_resizing=False)
model = get_peft_model(base, LoraConfig(r=2, task_type="CAUSAL_LM", **OPTIONS.get(case, {})), "mine" if case == "nested" else "default")
base.model.norm.requires_grad_(case == "unfrozen")
optimizer, ids = torch.optim.AdamW(model.parameters(), 0.1), torch.arange(base.config.vocab_size)[None]
run.restore(model=torch.nn.Sequential(model) if case == "nested" else model, optimizer=optimizer)
for _ in range(3):
    model(ids, labels=ids).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.step()
torch.save((ids, model.eval()(ids).logits), "result.pt")
model.save_pretrained("own")
