"""The Hugging Face Trainer, with no line for KeepStep. The optional argument names one of ``VARIANTS``."""

import sys

import witness
from network import STEPS, Network, collate_with_noise, make_samples
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

SETTINGS = {"max_steps": STEPS, "per_device_train_batch_size": 4, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
VARIANTS = {
    "plain": {},
    "accumulation": {"gradient_accumulation_steps": 2, "lr_scheduler_type": "cosine", "warmup_steps": 3},
    "persistent_workers": {"dataloader_num_workers": 2, "dataloader_persistent_workers": True},
    # The loss falls, so the first model stays the best, and the training stops after step 10.
    "best_model": {
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_strategy": "steps",
        "save_steps": 2,
        "label_names": ["inputs"],
        "load_best_model_at_end": True,
        "greater_is_better": True,
    },
}


class NoteSteps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        witness.note_step(state.global_step)


if __name__ == "__main__":
    variant = sys.argv[1] if sys.argv[1:] else "plain"
    arguments = TrainingArguments("output", **SETTINGS | VARIANTS[variant])
    trainer = Trainer(Network(), arguments, train_dataset=make_samples(), eval_dataset=make_samples(), callbacks=[NoteSteps()])
    if variant == "best_model":
        trainer.add_callback(EarlyStoppingCallback(4))
    if variant == "persistent_workers":
        trainer.data_collator = collate_with_noise
    trainer.train()
    moments = [state["exp_avg"] for state in trainer.optimizer.state.values()]
    witness.print_weights([*trainer.model.parameters(), *moments])
