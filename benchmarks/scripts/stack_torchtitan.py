"""Runs torchtitan's smallest Llama, with our recipe or unchanged. Other options than ours go to torchtitan."""

import argparse
import hashlib
import json
import os
import runpy
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from tokenizers import Tokenizer, models, pre_tokenizers
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.optim import EMA
from torchtitan.models.common.attention import attention
from torchtitan.train import main
from torchtitan.trainer import Trainer
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def write_inputs(folder):
    folder.mkdir(exist_ok=True)
    texts = (" ".join(str(i * j % 97) for j in range(5 + i % 40)) for i in range(300))
    (folder / "data.json").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    tokenizer = Tokenizer(models.WordLevel({str(i): i for i in range(97)}, "0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))


def tiny_llama():
    write_inputs(inputs := Path(f"inputs-{os.environ['RANK']}"))
    config = llama3_debugmodel(seq_len=32)
    config.hf_assets_path = str(inputs)
    config.dataloader.dataset.dataset.source.load_dataset_kwargs["data_files"] = str(inputs / "data.json")
    config.dataloader.shuffle = True
    config.dataloader.max_num_documents = None
    config.training.num_tokens_per_microbatch_per_dp_rank = 64
    config.training.steps = args.steps
    config.debug.seed = 1
    config.precision.param_dtype = "float32"
    config.model.local_compile.regions = []
    config.activation_remat = None
    config.optim.ema = EMA.Config(decays=[0.9]) if args.ema else None
    config.checkpointer = CheckpointManager.Config(interval=args.every)
    return config


def attend_within_documents(queries, keys, values, document_starts, *_, scale, **__):
    """Causal attention on packed documents, for which PyTorch has no CPU kernel."""
    documents = torch.bucketize(torch.arange(len(queries)), document_starts, right=True)
    mask = (documents[:, None] == documents).tril()
    by_head = (each.transpose(0, 1).float() for each in (queries, keys, values))
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH):
        return torch.nn.functional.scaled_dot_product_attention(*by_head, mask, scale=scale, enable_gqa=True).transpose(0, 1)


def watch(trainer_class):
    train_step = trainer_class.train_step

    def watched(self, batches):
        train_step(self, batches)
        step, ema = self.engine.num_completed_steps, self.engine.optim.ema
        if args.die_in == step:
            dist.barrier()  # all ranks have finished their copy of the last step
            os.kill(os.getpid(), signal.SIGKILL)
        tensors = [*self.engine.model_parts[0].parameters(), *filter(torch.is_tensor, ema.state_dict().values() if ema else ())]
        weights = b"".join(each.detach().to_local().numpy().tobytes() for each in tensors)
        digest = hashlib.sha256(weights + json.dumps(self.dataloader.state_dict(), sort_keys=True).encode()).hexdigest()
        print(f"step={step}", digest, flush=True)
        if step == args.steps:
            print(f"weights={digest}", flush=True)

    trainer_class.train_step = watched


parser = argparse.ArgumentParser()
parser.add_argument("sharding", choices=["fsdp"])
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--own-checkpoints", action="store_true", help="without the recipe")
parser.add_argument("--every", type=int, default=100, help="steps between torchtitan's checkpoints")
parser.add_argument("--ema", action="store_true", help="keep an average of the weights")
parser.add_argument("--die-in", type=int, help="the step in which all ranks die")
args, others = parser.parse_known_args()

sys.modules["recipes"] = type(sys)("recipes")
sys.modules["recipes"].tiny_llama = tiny_llama
sys.argv[1:] = ["--module", "recipes", "--config", "tiny_llama", *others]
attention.varlen_attn = attend_within_documents
watch(Trainer)
if args.own_checkpoints:
    main()
else:
    runpy.run_path(str(Path(__file__).parents[2] / "examples/with_torchtitan/train.py"), run_name="__main__")
