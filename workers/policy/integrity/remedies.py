"""PURE: chooses the advice for a resume that differs, from what its evidence shows."""

from typing import NamedTuple

from keepstep.protocol.verification import DifferenceCause as Cause
from keepstep.protocol.verification import Explanation


class Suspect(NamedTuple):
    """A possible fault, with its remedy. ``shown_as``: the evidence that it would change."""

    shown_as: Cause | None
    advice: str


class Remedies(NamedTuple):
    """The advice for one kind of script.

    ``by_cause`` answers evidence that leaves one explanation. ``suspects`` are for all other cases,
    the most frequent first.
    """

    by_cause: dict[Cause, str]
    suspects: tuple[Suspect, ...]
    closing: str


_LIVE_DATA = "If the script reads live data, set `restart.verification: skip`"
_COMMON = {
    Cause.OPTIMIZER: "Do not reset the optimizer or load a checkpoint into it after a restart",
    Cause.DATA_LENGTH: (
        "Keep the data unchanged while the job runs, or give the script a fixed list of files"
    ),
}
LOOP = Remedies(
    _COMMON
    | {
        Cause.RATE: (
            "Pass the scheduler to run.restore. "
            "If your script sets the rate right after run.restore, set it before instead"
        ),
        Cause.MODE: (
            "Code that calls train() or eval() has run again after the restart. "
            "Loop over epochs with run.epochs, or call train() right after each evaluation"
        ),
    },
    (
        Suspect(
            None,
            "A loader, optimizer, scheduler, counter, generator or replay buffer is not saved: "
            "pass it to run.restore",
        ),
        Suspect(
            Cause.GENERATOR,
            "Code at the top of an epoch draws or seeds again after a restart: "
            "loop over epochs with run.epochs",
        ),
        Suspect(
            Cause.BATCH,
            "A prefetcher of yours holds batches: use keepstep.data.prefetch or set_prefetch_depth",
        ),
        Suspect(Cause.GENERATOR, "A prefetcher draws random numbers: draw them in the loop"),
        Suspect(Cause.BATCH, "A loader is read before run.restore: create its iterator afterward"),
        Suspect(Cause.BATCH, "A loader's workers draw random numbers: use Batches.loader"),
        Suspect(
            Cause.BATCH,
            "A script below a shell script, a generator such as default_rng(), a sampler "
            "or a stream's shuffle has no seed: give it one",
        ),
    ),
    _LIVE_DATA,
)
TRAINER = Remedies(
    _COMMON
    | {
        Cause.RATE: "Compute the rate from the step, or give the trainer your scheduler",
        Cause.MODE: "A hook has called train() or eval() again. Set the mode in each step",
    },
    (
        Suspect(
            Cause.BATCH, "The data is split or shuffled by a generator without a seed: give it one"
        ),
        Suspect(
            Cause.BATCH,
            "A dataset, sampler or collator has state that changes: "
            "use the global random generators",
        ),
        Suspect(
            None,
            "A global variable or a closure has state that changes: make it a callback's attribute",
        ),
    ),
    _LIVE_DATA,
)
OWN_RESUME = Remedies(
    {
        Cause.OPTIMIZER: "The script's resume does not restore the optimizer's state",
        Cause.RATE: "The script's resume does not continue its schedule at the same step",
    },
    (
        Suspect(None, "The script's resume loses its position in the data, or a random generator"),
        Suspect(Cause.OPTIMIZER, "It does not restore the optimizer's state"),
    ),
    "Look for an option that continues the training exactly, or call `run.restore` and `run.step`. "
    "If you accept the difference, set `restart.verification: skip`",
)


def choose_remedy(remedies: Remedies, explanation: Explanation) -> str:
    """Return the remedy for the cause, or else the list of what remains possible."""
    cause = explanation.cause
    if cause in remedies.by_cause:
        return f"{remedies.by_cause[cause]}. {remedies.closing}"
    possible = [one for one in remedies.suspects if one.shown_as not in explanation.ruled_out]
    if cause is not None:
        # State that is not saved can change any evidence. It is the usual reason for other random
        # numbers, because loaders and replay buffers draw them. But a batch is a saved loader's.
        kinds = (None, cause) if cause is Cause.GENERATOR else (cause, None)
        possible = [one for kind in kinds for one in possible if one.shown_as is kind]
    if len(possible) == 1:
        return f"{possible[0].advice}. {remedies.closing}"
    numbered = " ".join(f"{number}. {one.advice}." for number, one in enumerate(possible, 1))
    return f"Check these causes in order. {numbered} {remedies.closing}"
