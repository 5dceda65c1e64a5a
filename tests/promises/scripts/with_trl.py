"""TRL's fine-tuning of a tiny Llama with LoRA, with no line for KeepStep."""

import torch
import witness
from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer
from with_trainer import SETTINGS, NoteSteps

torch.manual_seed(1)
trainer = SFTTrainer(
    LlamaForCausalLM(LlamaConfig(vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2)),
    SFTConfig("output", **SETTINGS, bf16=False),
    train_dataset=Dataset.from_dict({"input_ids": torch.randint(32, (40, 8)).tolist()}),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"end": 0}, "end")), eos_token="end"),
    peft_config=LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1),
    callbacks=[NoteSteps()],
)
trainer.train()
witness.print_weights(trainer.model.parameters())
