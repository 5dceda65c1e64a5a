import torch
from common import BATCH, EPOCHS, INPUTS, TARGETS, inside_step, print_versions, print_weights
from torch_network import build_network, compute_loss

try:
    import lightning
except ImportError:
    import pytorch_lightning as lightning


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.network = build_network()

    def training_step(self, batch):
        return compute_loss(self.network, *batch)

    def on_before_optimizer_step(self, optimizer):
        inside_step(self.global_step + 1)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]


print_versions(torch, lightning)
model = Model()
loader = torch.utils.data.DataLoader(list(zip(INPUTS, TARGETS, strict=True)), BATCH // 2, shuffle=True)
lightning.Trainer(max_epochs=EPOCHS, accelerator="cpu", devices=2, strategy="ddp", enable_progress_bar=False).fit(model, loader)
print_weights(model.state_dict().values())
