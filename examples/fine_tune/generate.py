"""Continue a text with a downloaded model: ``python generate.py FOLDER TEXT``."""

import sys

from transformers import AutoModelForCausalLM, AutoTokenizer

folder, text = sys.argv[1:]
tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
print(tokenizer.decode(model.generate(**tokenizer(text, return_tensors="pt"), max_new_tokens=12)[0]))
