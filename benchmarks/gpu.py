"""Measures on one GPU what steps, snapshots and restarts cost, against a bare run and torchrun with asynchronous DCP.

    make bench NAME=gpu [ARGS="steps restart"]

It trains with the scripts of `keepstep doctor --gpu`, in the Python on your PATH. The large models need 80 GB on the GPU, 64 GB of
shared memory and 60 GB on the disk. With --cpu, tiny models only rehearse this program.
"""

import argparse
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

from api.cli.gpu_doctor.cases import Case
from api.cli.gpu_doctor.jobs import SCRIPTS, Testbed, open_testbed
from api.cli.gpu_doctor.machine import describe_machine, find_inventory
from api.cli.gpu_doctor.verdicts import WARM_UP_STEPS, CaseResult, measure_save
from api.cli.temporary_server import time_limit
from workers.preparation.interpreter import find_python_in

PEER = Path(__file__).resolve().parent / "scripts" / "gpt_with_dcp.py"
BILLION = "--width 2048 --layers 20 --batch 16"  # 12 GB of state
SAVE_STEPS = 50  # the peer needs that long to write one checkpoint
LLAMA_7B = "hidden_size=4096, intermediate_size=14336, num_hidden_layers=32, num_attention_heads=32, num_key_value_heads=8"
TINY_LLAMA = "hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=4"
SAVE_LLAMA = """
import sys, torch, transformers
torch.set_default_device("cuda" if torch.cuda.is_available() else "cpu")
config = transformers.LlamaConfig(vocab_size=256, {sizes})
transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(sys.argv[1])
"""


def checked(result: CaseResult) -> CaseResult:
    if result.problem:
        raise SystemExit(f"{result.problem}\n{result.log[-3000:]}")
    return result


def print_row(name: str, ours: float, theirs: float, unit: str, goal: str) -> None:
    print(f"| {name} | {ours:.4g} {unit} | {theirs:.4g} {unit} | {ours / theirs:.3f} times | {goal} |", flush=True)


def run_peer(testbed: Testbed, case: Case, save_steps: int) -> CaseResult:
    folder = testbed.folder / "dcp"
    command = f"{PEER} {case.command.removeprefix('gpt.py')} --folder {folder} --save-steps {save_steps}"
    result = checked(testbed.run_bare(replace(case, command=command), paths=[SCRIPTS]))
    shutil.rmtree(folder)
    return result


def measure_peer_save(peer: CaseResult) -> float:
    """Return the seconds that training loses per save. The first save also reserves memory, and the kill cuts off the last."""
    _, *steps = [report["saved"] for report in peer.reports if "saved" in report]
    seconds = peer.measure_steps(steps[0])
    return (sum(seconds) - len(seconds) * median(peer.measure_steps(WARM_UP_STEPS))) / len(steps)


def compare_steps(testbed: Testbed, size: str) -> None:
    """A young job at default settings, with its first checkpoint."""
    case = Case("steps", f"gpt.py {size}", faults=(), snapshot_every=None, last_steps=300)
    job = checked(testbed.run_job(case)).measure_steps(WARM_UP_STEPS)
    bare = checked(testbed.run_bare(replace(case, last_steps=60))).measure_steps(WARM_UP_STEPS)
    print_row("mean step at default settings; a bare run", 1000 * fmean(job), 1000 * fmean(bare), "ms", "1.005")
    print_row("median step; a bare run", 1000 * median(job), 1000 * median(bare), "ms", "")


def compare_saves(testbed: Testbed, size: str) -> None:
    case = Case("restart", f"gpt.py {size}", snapshot_every=20, fault_every=3 * SAVE_STEPS, last_steps=0)
    job = checked(testbed.run_job(case, checkpoint={"snapshot_every_steps": 20, "every_seconds": 3000}))
    peer = run_peer(testbed, case, SAVE_STEPS)
    print_row("training time lost per save; the peer", measure_save(job, 20), measure_peer_save(peer), "s", "0.33")
    began, ended = (report["at"] for report in job.reports if "restoring" in report and report["start"])
    rate = job.checkpoints[0]["bytes"] / (ended - began)
    print_row("restore from memory; a pinned upload", rate / 1e9, peer.newest_by_rank("upload_rate")[0] / 1e9, "GB/s", "at least 0.5")
    print_row("from the kill to the next step; the peer", job.measure_restart(), peer.measure_restart(), "s", "0.2")
    print(f"  phases of the recovery, ms: {job.incidents[0]['phases_ms']}")


def compare_compiled(testbed: Testbed, size: str) -> None:
    case = Case("compiled", f"gpt.py {size} --compile default", snapshot_every=None, fault_every=2 * SAVE_STEPS, last_steps=0)
    job = checked(testbed.run_job(case))
    peer = run_peer(testbed, case, WARM_UP_STEPS)
    print_row("the same with torch.compile", job.measure_restart(), peer.measure_restart(), "s", "0.33")
    print(f"  phases of the recovery, ms: {job.incidents[0]['phases_ms']}")


def compare_lora(testbed: Testbed, size: str) -> None:
    """The peer is the Trainer's own checkpoint, which has only the adapter."""
    model = testbed.folder / "llama"
    program = SAVE_LLAMA.format(sizes=LLAMA_7B if size else TINY_LLAMA)
    subprocess.run([find_python_in(testbed.venv), "-c", program, model], check=True, capture_output=True)
    case = Case(
        "lora", f"llama.py --lora --pretrained {model}", framework="transformers", snapshot_every=None, fault_every=24, last_steps=0
    )
    job = checked(testbed.run_job(case))
    peer = checked(testbed.run_bare(replace(case, command=f"{case.command} --save-steps 10")))
    print_row("the same with LoRA on 7 billion parameters", job.measure_restart(), peer.measure_restart(), "s", "0.33")
    print(f"  phases of the recovery, ms: {job.incidents[0]['phases_ms']}")


PARTS = {"steps": compare_steps, "restart": compare_saves, "compiled": compare_compiled, "lora": compare_lora}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", choices=PARTS, help="default: all")
    parser.add_argument("--venv", type=Path, help="the environment that has PyTorch")
    parser.add_argument("--cpu", action="store_true")
    options = parser.parse_args()
    inventory = find_inventory(options.venv)
    inventory = replace(inventory, gpus=[] if options.cpu else inventory.idle_gpus[:1])
    if not (inventory.gpus or options.cpu):
        raise SystemExit("This needs an idle GPU. `keepstep doctor --gpu` says why there is none.")
    print(describe_machine(inventory), "\n\n| | KeepStep | compared to | result | goal |\n|---|---|---|---|---|", flush=True)
    with time_limit(3600), open_testbed(inventory) as testbed:
        for name in options.parts or PARTS:
            PARTS[name](testbed, "" if options.cpu else BILLION)


if __name__ == "__main__":
    main()
