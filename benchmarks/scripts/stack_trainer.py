"""The Hugging Face Trainer, with no line for KeepStep."""

from glob import glob

from stack import BATCH, EVERY, args, deepspeed_config, finish_step, llama, print_weights, samples
from transformers import Trainer, TrainerCallback, TrainingArguments

SETTINGS = {"output_dir": "out", "max_steps": args.steps, "per_device_train_batch_size": BATCH, "disable_tqdm": True}
SETTINGS |= {"save_strategy": "steps" if args.own_checkpoints else "no", "save_steps": EVERY, "optim": "adamw_torch"}


class Steps(TrainerCallback):
    def on_step_end(self, settings, state, control, **_):
        finish_step(state.global_step)


def train(trainer):
    trainer.add_callback(Steps())
    trainer.train(resume_from_checkpoint=max(glob("out/checkpoint-*"), key=lambda path: int(path.rpartition("-")[2]), default=None))
    assert (trainer.is_fsdp_enabled, trainer.is_deepspeed_enabled) == (args.sharding == "fsdp", "zero" in args.sharding)
    print_weights(trainer.model)


if __name__ == "__main__":
    sharding = {"fsdp": True, "fsdp_config": {"version": 2}} if args.sharding == "fsdp" else {"deepspeed": deepspeed_config()}
    settings = TrainingArguments(**SETTINGS, **sharding)
    train(Trainer(llama(), settings, train_dataset=samples()))
