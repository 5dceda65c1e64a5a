"""Fine-tune a pretrained language model with LoRA on the text files in inputs/text, and save it to out/model."""

from __future__ import annotations

import argparse

from datasets import load_dataset
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, DataCollatorForLanguageModeling, Trainer, TrainingArguments, set_seed

from keepstep.transformers import KeepStep


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=60)
    args = parser.parse_args()
    set_seed(1)

    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokenizer.pad_token = tokenizer.eos_token
    lines = load_dataset("text", data_files="inputs/text/*.txt", split="train").filter(lambda row: row["text"].strip())
    tokens = lines.map(lambda rows: tokenizer(rows["text"], truncation=True, max_length=128), batched=True, remove_columns="text")
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(args.model), LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear"))
    arguments = TrainingArguments(
        "out",
        max_steps=args.steps,
        per_device_train_batch_size=4,
        learning_rate=3e-3,
        save_strategy="no",
        logging_steps=5,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
    )
    collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
    trainer = Trainer(model, arguments, train_dataset=tokens, data_collator=collator, callbacks=[KeepStep()])
    trainer.train()

    if trainer.is_world_process_zero():
        model.merge_and_unload().save_pretrained("out/model")
        tokenizer.save_pretrained("out/model")


if __name__ == "__main__":
    main()
