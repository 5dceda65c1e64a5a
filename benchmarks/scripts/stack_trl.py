"""TRL with LoRA, with no line for KeepStep."""

from datasets import Dataset
from peft import LoraConfig
from stack import llama, samples
from stack_trainer import SETTINGS, train
from tokenizers import Tokenizer, models
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

settings, lora = SFTConfig(**SETTINGS, use_cpu=True, bf16=False), LoraConfig(task_type="CAUSAL_LM")
tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.WordLevel({"end": 0}, "end")), eos_token="end")
data = Dataset.from_dict({"input_ids": [sample["input_ids"].tolist() for sample in samples()]})
train(SFTTrainer(llama(), settings, train_dataset=data, processing_class=tokenizer, peft_config=lora))
