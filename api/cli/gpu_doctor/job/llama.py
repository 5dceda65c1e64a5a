"""Trains a Llama with the Trainer, and knows nothing of KeepStep. Without a GPU, it is tiny."""

import argparse
import os
import tempfile
from typing import Any

import doctor_plan
import torch
import transformers

HAS_GPU = torch.cuda.is_available()
WIDTH, LAYERS, CONTEXT = (512, 4, 512) if HAS_GPU else (32, 1, 8)

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--lora", action="store_true")
parser.add_argument("--quantize", action="store_true", help="load the base model in 4 bits")
parser.add_argument("--pretrained", metavar="FOLDER")
parser.add_argument("--output", default="out", metavar="FOLDER")
parser.add_argument("--save-steps", type=int, help="resume from the Trainer's own checkpoints")


class StepReporter(transformers.TrainerCallback):  # type: ignore[misc]
    def on_step_end(self, _arguments: Any, state: Any, _control: Any, **_: Any) -> None:
        if HAS_GPU:
            torch.cuda.synchronize()
        peak_bytes = torch.cuda.max_memory_allocated() if HAS_GPU else 0
        doctor_plan.finish_step(state.global_step, peak_bytes)


def quantize(model: Any) -> Any:
    """Return the model in 4 bits. transformers quantizes only while it loads."""
    config = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    device = int(os.environ.get("LOCAL_RANK", 0)) if HAS_GPU else "cpu"
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        return model.from_pretrained(folder, quantization_config=config, device_map={"": device})


def build_model(options: argparse.Namespace) -> Any:
    models = transformers.AutoModelForCausalLM
    if options.pretrained:
        model = models.from_pretrained(options.pretrained, dtype="auto")
    else:
        sizes = {"hidden_size": WIDTH, "intermediate_size": 3 * WIDTH, "num_hidden_layers": LAYERS}
        config = transformers.LlamaConfig(vocab_size=256, num_attention_heads=4, **sizes)
        model = models.from_config(config)
    if options.quantize:
        model = quantize(model)
    if not options.lora:
        return model
    import peft

    adapter = peft.LoraConfig(r=16, lora_dropout=0.05, target_modules="all-linear")
    return peft.get_peft_model(model, adapter)


if __name__ == "__main__":
    options = parser.parse_args()
    transformers.set_seed(0)
    tokens = torch.frombuffer(doctor_plan.read_text(), dtype=torch.uint8).long()
    rows = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, CONTEXT, 512)]
    arguments = transformers.TrainingArguments(
        options.output,
        max_steps=doctor_plan.STEPS,
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        learning_rate=2e-4,
        bf16=HAS_GPU and torch.cuda.is_bf16_supported(including_emulation=False),
        save_strategy="steps" if options.save_steps else "no",
        save_steps=options.save_steps or 500,
        remove_unused_columns=False,
        ddp_find_unused_parameters=False,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        build_model(options), arguments, train_dataset=rows, callbacks=[StepReporter()]
    )
    trainer.train(resume_from_checkpoint=bool(options.save_steps and doctor_plan.START) or None)
