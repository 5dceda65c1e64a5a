"""Trains ResNet-50 with Lightning, and knows nothing of KeepStep. Without a GPU, it is tiny."""

from typing import Any

import doctor_plan
import lightning
import torch
from torch import nn

HAS_GPU = torch.cuda.is_available()
BLOCKS_BY_WIDTH = {64: 3, 128: 4, 256: 6, 512: 3} if HAS_GPU else {64: 1}
PIXELS, BATCH = (96, 64) if HAS_GPU else (16, 4)
CLASSES = 10


def convolve(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Sequential:
    convolution = nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.residual = nn.Sequential(
            *(convolve(inputs, width, 1), nn.ReLU()),
            *(convolve(width, width, 3, stride), nn.ReLU()),
            convolve(width, 4 * width, 1),
        )
        self.skip = nn.Identity() if inputs == 4 * width else convolve(inputs, 4 * width, 1, stride)

    def forward(self, features: torch.Tensor) -> torch.Tensor:
        return torch.relu(self.residual(features) + self.skip(features))


class Images(torch.utils.data.Dataset[tuple[torch.Tensor, int]]):
    """Noise whose brightness shows its class, flipped at random."""

    def __len__(self) -> int:
        return 32 * BATCH

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        if doctor_plan.PREVIOUS_FAULT == "forget data":
            index += doctor_plan.START
        noise = torch.randn(3, PIXELS, PIXELS, generator=torch.Generator().manual_seed(index))
        image = noise + index % CLASSES / 5
        return image.flip(2) if torch.rand(()) < 0.5 else image, index % CLASSES


class ResNet(lightning.LightningModule):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        channels = 64
        self.layers = convolve(3, channels, 7, 2).extend([nn.ReLU(), nn.MaxPool2d(3, 2, 1)])
        for width, blocks in BLOCKS_BY_WIDTH.items():
            for block in range(blocks):
                stride = 2 if block == 0 and width > 64 else 1
                self.layers.append(Bottleneck(channels, width, stride))
                channels = 4 * width
        self.layers.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES)])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.02, momentum=0.9)

    def training_step(self, batch: list[torch.Tensor], _index: int) -> torch.Tensor:
        if forgetful_starts:
            forgetful_starts.clear()
            self.optimizers().optimizer.state.clear()
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def on_train_batch_end(self, *_: Any) -> None:
        # Report no memory, because the workspaces of cudnn.benchmark would set its peak.
        doctor_plan.finish_step(self.global_step)


# A global variable, because KeepStep would restore an attribute.
forgetful_starts = [doctor_plan.START] if doctor_plan.PREVIOUS_FAULT == "forget optimizer" else []

if __name__ == "__main__":
    lightning.seed_everything(0, workers=True)
    loader = torch.utils.data.DataLoader(
        Images(), BATCH, shuffle=True, num_workers=2 if HAS_GPU else 0, pin_memory=HAS_GPU
    )
    has_bfloat16 = HAS_GPU and torch.cuda.is_bf16_supported(including_emulation=False)
    trainer = lightning.Trainer(
        max_steps=doctor_plan.STEPS,
        precision="bf16-mixed" if has_bfloat16 else "32-true",
        benchmark=True,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(ResNet().to(memory_format=torch.channels_last), loader)
