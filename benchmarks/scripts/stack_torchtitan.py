"""Runs torchtitan's smallest Llama, with our recipe or unchanged. Other options than ours go to torchtitan."""

import argparse
import hashlib
import json
import os
import runpy
import signal
from pathlib import Path

import torch.distributed as dist
from tokenizers import Tokenizer, models, pre_tokenizers
from torchtitan.config import ConfigManager
from torchtitan.train import Trainer, main


def write_inputs(folder):
    (folder / "data").mkdir(parents=True, exist_ok=True)
    texts = (" ".join(str(i * j % 97) for j in range(5 + i % 40)) for i in range(300))
    (folder / "data/data.json").write_text("\n".join(json.dumps({"text": text}) for text in texts))
    tokenizer = Tokenizer(models.WordLevel({str(i): i for i in range(97)}, "0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))


def watch(trainer_class):
    train_step = trainer_class.train_step

    def watched(self, batches):
        train_step(self, batches)
        if args.die_in == self.step:
            dist.barrier()  # all ranks have finished their copy of the last step
            os.kill(os.getpid(), signal.SIGKILL)
        weights = b"".join(each.detach().to_local().numpy().tobytes() for each in self.model_parts[0].parameters())
        digest = hashlib.sha256(weights + repr(self.dataloader.state_dict()).encode()).hexdigest()
        print(f"step={self.step}", digest, flush=True)
        if self.step == args.steps:
            print(f"weights={digest}", flush=True)

    trainer_class.train_step = watched


parser = argparse.ArgumentParser()
parser.add_argument("sharding", choices=["fsdp"])
parser.add_argument("--steps", type=int, required=True)
parser.add_argument("--own-checkpoints", action="store_true", help="without the recipe")
parser.add_argument("--every", type=int, default=100, help="steps between torchtitan's checkpoints")
parser.add_argument("--die-in", type=int, help="the step in which all ranks die")
args, others = parser.parse_known_args()

write_inputs(inputs := Path(f"inputs-{os.environ['RANK']}"))
options = f"""--model.name llama3 --model.flavor debugmodel --model.hf_assets_path {inputs} --training.dataset c4_test
    --training.dataset_path {inputs}/data --training.seq_len 32 --training.local_batch_size 2 --training.steps {args.steps} --debug.seed 1
    --training.mixed_precision_param float32 --activation_checkpoint.mode none
    --checkpoint.enable --checkpoint.interval {args.every}""".split()
ConfigManager.parse_args.__defaults__ = ([*options, *others],)  # it took sys.argv at import


watch(Trainer)
if args.own_checkpoints:
    main(Trainer)
else:
    runpy.run_path(str(Path(__file__).parents[2] / "examples/with_torchtitan/train.py"), run_name="__main__")
