"""Sharded training under a library. The first option names it, and the second how it shards. See ``sharded_training``."""

import os
import re
from functools import partial

import lightning
import torch
from accelerate import Accelerator, DeepSpeedPlugin, DistributedType, FullyShardedDataParallelPlugin, PartialState
from lightning.pytorch import strategies
from sharded_training import OUT, RANKS, STEPS, Block, Net, batch, deepspeed_config, options, report, samples, seed
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from transformers import Trainer, TrainingArguments

import keepstep
import keepstep.lightning
import keepstep.transformers

library, sharding = options[:2]
FSDP, ZERO = sharding.startswith("fsdp"), sharding.startswith("zero")


def assert_sharded(model):
    """accelerate falls back to DDP without a word."""
    found = type(model).__name__, *(type(param).__name__ for param in model.parameters())
    assert {"fsdp1": "FullyShardedDataParallel", "fsdp2": "DTensor", "ddp": "Parameter"}.get(sharding, "DeepSpeedEngine") in found, found


def pose_as_gpus():
    """accelerate shards only for the accelerators in its list."""
    if torch.accelerator.is_available():
        PartialState._prepare_backend = lambda *_: ("simccl", DistributedType.MULTI_GPU)
        os.environ["ACCELERATE_TORCH_DEVICE"] = device = f"sim:{os.environ['LOCAL_RANK']}"
        torch.accelerator.set_device_index(device)
        return device
    if "unpatched" not in options:
        PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)
    return "cpu"


def arguments(layer):
    found = {"max_steps": STEPS, "per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "learning_rate": 0.01}
    found |= {"save_strategy": "no", "logging_steps": 3, "disable_tqdm": True, "optim": "adamw_torch", "dataloader_pin_memory": False}
    if ZERO:
        return found | {"deepspeed": deepspeed_config() | {"gradient_accumulation_steps": "auto"}}
    if FSDP:
        kept = {"reshard_after_forward": False} if "gradients_only" in options else {}
        return found | {"fsdp": True, "fsdp_config": {"version": int(sharding[-1]), "transformer_layer_cls_to_wrap": [layer]} | kept}
    return found | {"use_cpu": True}


def train(trainer):
    trainer.add_callback(keepstep.transformers.KeepStep())
    trainer.train()
    assert_sharded(trainer.model_wrapped)
    logs = [[value for key, value in entry.items() if not re.search("time|second|flos", key)] for entry in trainer.state.log_history]
    report(trainer.model, logs)


def with_transformers():
    settings = TrainingArguments(OUT, eval_strategy="steps", **arguments("Block"))
    seed()
    train(Trainer(Net().to(DEVICE), settings, train_dataset=samples(), eval_dataset=samples(1)))


def reward_by_sum(completion_ids, **_):
    return [float(sum(ids) % 7) for ids in completion_ids]


def with_trl():
    from datasets import Dataset
    from peft import LoraConfig
    from tokenizers import Tokenizer, models
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
    from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

    kind = partial(DPOConfig, sync_ref_model="syncs" in options, ref_model_sync_steps=3) if "dpo" in options else SFTConfig
    if "grpo" in options:  # four steps share the completions of one round
        kind = partial(GRPOConfig, num_generations=2, num_iterations=2, steps_per_generation=4, max_completion_length=4)
    settings = kind(OUT, bf16=False, **arguments("LlamaDecoderLayer"))
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer(models.BPE({word: i for i, word in enumerate(["end", *"0123456789"])}, [])), eos_token="end"
    )
    data = Dataset.from_dict({"input_ids": torch.randint(1, 30, (56, 9), generator=torch.Generator().manual_seed(2)).tolist()})
    seed()
    sizes = {"vocab_size": 30, "hidden_size": 8, "intermediate_size": 12, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(**sizes, tie_word_embeddings=True, attn_implementation="eager"))
    if "dpo" in options:
        pairs = Dataset.from_list([{"prompt": str(i), "chosen": str(i * i), "rejected": str(7 * i + 1)} for i in range(56)])
        torch.manual_seed(3)
        reference = LlamaForCausalLM(model.config).to(DEVICE)
        return train(DPOTrainer(model.to(DEVICE), reference, settings, train_dataset=pairs, processing_class=tokenizer))
    if "grpo" in options:
        tokenizer.pad_token = "end"
        prompts = Dataset.from_dict({"prompt": [str(i) for i in range(56)]})
        return train(GRPOTrainer(model.to(DEVICE), reward_by_sum, settings, train_dataset=prompts, processing_class=tokenizer))
    lora = LoraConfig(r=2, lora_dropout=0.1, task_type="CAUSAL_LM")
    return train(SFTTrainer(model.to(DEVICE), settings, train_dataset=data, processing_class=tokenizer, peft_config=lora))


def with_accelerate():
    """It calls ``run.step`` for each batch, also inside a window."""
    plugins = {"deepspeed_plugin": DeepSpeedPlugin(deepspeed_config() | {"gradient_accumulation_steps": 3})} if ZERO else {}
    if FSDP:
        wrapping = {"auto_wrap_policy": "transformer_based_wrap", "transformer_cls_names_to_wrap": ["Block"]}
        plugins = {"fsdp_plugin": FullyShardedDataParallelPlugin(int(sharding[-1]), **wrapping)}
    run, accelerator = keepstep.start(), Accelerator(gradient_accumulation_steps=3, **plugins)
    if "scaler" in options:  # accelerate creates one only on GPUs
        accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=3)
    seed()
    optimizer = torch.optim.AdamW((model := Net().to(DEVICE)).parameters(), 0.01)
    model, optimizer, scheduler = accelerator.prepare(model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.7))
    assert_sharded(model)
    run.restore(accelerator=accelerator)
    while run.steps < STEPS:
        with accelerator.accumulate(model):
            accelerator.backward(loss := model(**batch(accelerator.device))["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        run.step(loss=loss)
    report(model if FSDP else model.module, accelerator.scaler and accelerator.scaler.state_dict())


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.batches = Net(), 0

    def configure_model(self):
        for module in [*self.net.blocks, self.net] if sharding == "fsdp2" else ():
            fully_shard(module, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        self.batches += 1
        return self.net(**batch)

    def validation_step(self, batch):
        self.net(**batch)

    def on_train_end(self):
        assert_sharded(self.trainer.model)
        report(self if ZERO else self.trainer.model, self.global_step, self.batches)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.7), "interval": "step"}]


class Reading(Module):
    def on_load_checkpoint(self, checkpoint):
        print("\nread=", checkpoint["epoch"], self.batches, flush=True)


class DeepSpeedOnCpus(strategies.DeepSpeedStrategy):
    setup_environment = strategies.DDPStrategy.setup_environment  # its own insists on CUDA


class FsdpOnCpus(strategies.FSDPStrategy):
    def _setup_model(self, model):
        return torch.distributed.fsdp.FullyShardedDataParallel(model, device_id=self.root_device, **self.kwargs)  # not a GPU's index


def with_lightning():
    if ZERO:
        strategy = DeepSpeedOnCpus(config=deepspeed_config(), parallel_devices=[torch.device("cpu", i) for i in range(RANKS)])
    else:
        strategy = FsdpOnCpus(auto_wrap_policy={Block}) if sharding == "fsdp1" else strategies.ModelParallelStrategy(RANKS, 1)
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    settings = {"max_epochs": 4, "accumulate_grad_batches": 2, "callbacks": [keepstep.lightning.KeepStep()]}
    if "checkpoints" in options:
        quiet["enable_checkpointing"] = True
        settings["callbacks"].append(lightning.pytorch.callbacks.ModelCheckpoint(OUT, "own", enable_version_counter=False))
    trainer = lightning.Trainer(accelerator="cpu", devices=RANKS, strategy=strategy, **settings, **quiet)
    seed()
    module, path = Reading() if "checkpoints" in options else Module(), f"{OUT}/own.ckpt" if "reads" in options else None
    trainer.fit(module, DataLoader(samples(), 4, shuffle=True), DataLoader(samples(1), 4), ckpt_path=path)


DEVICE = pose_as_gpus()  # FSDP cannot move a model to the simulated device itself
globals()[f"with_{library}"]()
