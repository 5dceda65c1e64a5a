import accelerate
import torch
import transformers
from common import BATCH, EPOCHS, INPUTS, TARGETS, inside_step, print_versions, print_weights
from torch_network import build_network, compute_loss
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.network = build_network()

    def forward(self, inputs, labels):
        return {"loss": compute_loss(self.network, inputs, labels)}


class Fault(TrainerCallback):
    def on_pre_optimizer_step(self, args, state, control, **_):
        inside_step(state.global_step + 1)


print_versions(torch, transformers, accelerate)
arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH // 4,
    gradient_accumulation_steps=2,
    learning_rate=0.01,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
)
rows = [{"inputs": inputs, "labels": labels} for inputs, labels in zip(INPUTS, TARGETS, strict=True)]
model = Model()
Trainer(model, arguments, train_dataset=rows, callbacks=[Fault()]).train()
print_weights(model.state_dict().values())
