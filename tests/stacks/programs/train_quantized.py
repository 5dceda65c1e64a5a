"""Trains LoRA on the model in the folder "base", which bitsandbytes quantizes. Only the own loop calls KeepStep.

ARGS: "loop" or "trainer", a kind of quantization, and optionally "evaluates" and ``kill:RANK:STEP``.
"""

import hashlib
import os
import signal

import torch
from peft import LoraConfig, get_peft_model, prepare_model_for_kbit_training
from transformers import AutoModelForCausalLM, BitsAndBytesConfig, Trainer, TrainerCallback, TrainingArguments, set_seed

import keepstep

STEPS = 6
QUANTIZATIONS = {
    "nf4": {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True},
    "fp4": {"load_in_4bit": True},
    "int8": {"load_in_8bit": True},
}
style, quantization, *options = os.environ["ARGS"].split()
os.chdir(os.environ["CWD"])


def report(step):
    print(f"\nstep={step} trained", flush=True)
    if any(option.startswith("kill:") and option.endswith(f":{step}") for option in options):
        if torch.distributed.is_initialized():
            torch.distributed.barrier()
        os.kill(os.getpid(), signal.SIGKILL)


class Reporter(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        report(state.global_step + 1)


def train_in_loop():
    run = keepstep.start()
    ddp = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], 0.01)
    run.restore(model=ddp, optimizer=optimizer)
    model.train()
    for step in range(run.steps, STEPS):
        ids = tokens[2 * step + run.rank][None]
        ddp(ids, labels=ids).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        report(step + 1)
        run.step()


def train_in_trainer():
    evaluation = {"eval_strategy": "steps", "eval_steps": 2} if "evaluates" in options else {}
    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    arguments = TrainingArguments("out", max_steps=STEPS, learning_rate=0.01, use_cpu=True, **quiet, **evaluation)
    rows = [{"input_ids": row, "labels": row} for row in tokens]
    Trainer(model, arguments, train_dataset=rows, eval_dataset=rows[:2], callbacks=[Reporter()]).train()


set_seed(0)
config = BitsAndBytesConfig(**QUANTIZATIONS[quantization])
base = AutoModelForCausalLM.from_pretrained(os.path.abspath("base"), quantization_config=config, device_map="cpu")
for layer in base.modules():
    layer.support_avx512bf16_for_cpu = False  # on such a CPU, an evaluation would round the weights' scales for good
base = prepare_model_for_kbit_training(base, use_gradient_checkpointing=False)
model = get_peft_model(base, LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM"))
tokens = torch.randint(base.config.vocab_size, (64, 8))
train_in_loop() if style == "loop" else train_in_trainer()
trained = torch.cat([weight.detach().flatten() for weight in model.parameters() if weight.requires_grad])
print(f"\nweights={hashlib.sha256(trained.numpy()).hexdigest()}")
if int(os.environ["RANK"]) == 0:
    model.save_pretrained("own")
