"""Teach a small network to put the spaces back into English text, with DistributedDataParallel.

It learns from the manual that comes with Python, and has no dictionary. ``keepstep demo`` runs it, and ``python train.py`` runs it alone.
"""

from __future__ import annotations

import argparse
import copy
import hashlib
import os
import re
import time
from itertools import accumulate, pairwise
from pydoc_data.topics import topics

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel

import keepstep
from keepstep.data import Batches

CONTEXT = 6  # letters that the network sees on each side of a gap
PADDING = "`" * CONTEXT  # the character before "a"
ALPHABET = 27  # the padding and the letters
TRIGRAMS = 2 * CONTEXT - 2  # runs of three letters around a gap
WIDTH = 8
SHOWN_SENTENCES = 4


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--batch-size", type=int, default=2048, help="gaps per step, all ranks together")
    parser.add_argument("--min-step-seconds", type=float, default=0.0, help="slow down, to leave time for a drill")
    parser.add_argument("--deterministic", action="store_true", help="on GPUs, use only kernels that give the same bits in every run")
    return parser.parse_args()


def read_sentences() -> list[str]:
    """Return the manual's sentences in lowercase letters, each only once."""
    parts = dict.fromkeys(re.split(r"[.:;]\s|\n\n", "".join(topics.values()).lower()))
    prose = (re.findall("[a-z]+", part) for part in parts if not re.search(r"[=_|>\d]", part))
    return list(dict.fromkeys(" ".join(words) for words in prose if len(words) >= 4))


def encode(sentences: list[str]) -> tuple[Tensor, Tensor]:
    """Return the trigrams around the gap after each letter (gaps, TRIGRAMS), and whether a word ends there (gaps)."""
    text = np.frombuffer(f"{PADDING}{PADDING.join(sentences)}{PADDING}".encode(), np.uint8)
    is_letter = text >= ord("a")
    ends_word = ~np.roll(is_letter, -1)[is_letter]
    letters = text[text != ord(" ")].astype(np.int64) - ord(PADDING[0])
    trigrams = (letters[:-2] * ALPHABET + letters[1:-1]) * ALPHABET + letters[2:]
    windows = np.lib.stride_tricks.sliding_window_view(trigrams, TRIGRAMS)[np.flatnonzero(letters) - CONTEXT + 1]
    return torch.from_numpy(windows), torch.from_numpy(ends_word)


def build_network() -> nn.Module:
    embedding = nn.Embedding(ALPHABET**3, WIDTH)
    nn.init.normal_(embedding.weight, std=0.05)
    return nn.Sequential(
        embedding,
        nn.Flatten(),
        nn.Dropout(0.2),
        nn.Linear(TRIGRAMS * WIDTH, 128),
        nn.ReLU(),
        nn.Linear(128, 1),
        nn.Flatten(0),
    )


@torch.no_grad()
def guess_spaces(network: nn.Module, sentence: str) -> str:
    """Take the spaces out of a sentence, and return it with those of the network."""
    windows, _ = encode([sentence])
    ends_word = (network(windows) > 0).tolist()
    return "".join(letter + " " * ends for letter, ends in zip(sentence.replace(" ", ""), ends_word, strict=True)).strip()


def find_words(sentence: str) -> set[tuple[int, int]]:
    """Return where each word begins and ends, counted in letters."""
    return set(pairwise(accumulate(map(len, sentence.split()), initial=0)))


def measure_accuracy(network: nn.Module, sentences: list[str]) -> float:
    """Return the share of the words that the network cuts out exactly."""
    right = sum(len(find_words(sentence) & find_words(guess_spaces(network, sentence))) for sentence in sentences)
    return right / sum(len(sentence.split()) for sentence in sentences)


def print_results(untrained: nn.Module, trained: nn.Module, held_out: list[str]) -> None:
    short = [sentence for sentence in held_out if 40 <= len(sentence) <= 64]
    for sentence in short[:SHOWN_SENTENCES]:
        print(f"input   {sentence.replace(' ', '')}\noutput  {guess_spaces(trained, sentence)}\n")
    before, after = measure_accuracy(untrained, held_out), measure_accuracy(trained, held_out)
    print(f"Correct words in {len(held_out)} unseen sentences: {before:.0%} before training, {after:.0%} after.", flush=True)


def main() -> None:
    args = parse_arguments()
    run = keepstep.start()
    print(f"device={run.device}", flush=True)
    if args.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # cuBLAS reads it at the first matrix product
        torch.use_deterministic_algorithms(True)

    sentences = read_sentences()
    held_out = sentences[::20]
    del sentences[::20]
    windows, ends_word = encode(sentences)

    torch.manual_seed(1)
    untrained = build_network()
    model = DistributedDataParallel(copy.deepcopy(untrained).to(run.device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02, weight_decay=0.1)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 10, 1 - step / args.steps))
    data = Batches(len(windows), args.batch_size, seed=1)
    torch.manual_seed(2 + run.rank)  # different dropout on each rank
    run.restore(model=model, optimizer=optimizer, scheduler=scheduler, data=data)

    batches = data.forever()
    while run.steps < args.steps and not run.should_stop:
        step_ends_at = time.monotonic() + args.min_step_seconds
        gaps = torch.from_numpy(next(batches))
        optimizer.zero_grad()
        logits = model(windows[gaps].to(run.device))
        loss = F.binary_cross_entropy_with_logits(logits, ends_word[gaps].float().to(run.device))
        loss.backward()
        optimizer.step()
        scheduler.step()
        time.sleep(max(0.0, step_ends_at - time.monotonic()))
        # Print before run.step, so that a failure in between repeats this line instead of losing it.
        print(f"step={run.steps + 1} loss={loss.item():.6f}", flush=True)
        run.step(loss=loss)

    if run.rank == 0 and run.steps >= args.steps:
        trained = build_network()  # on the CPU
        trained.load_state_dict(model.module.state_dict())
        digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in trained.parameters()))
        print(f"weights={digest.hexdigest()}")
        print_results(untrained.eval(), trained.eval(), held_out)


if __name__ == "__main__":
    main()
