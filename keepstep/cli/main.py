"""The command `keepstep`.

Invariant: errors go to stderr, one line for each problem, or with --json as the REST API's problem
object. A traceback is a bug.
"""

from __future__ import annotations

import atexit
import gc
import re
import sys
from collections.abc import Callable, Mapping
from copy import copy
from difflib import get_close_matches
from functools import cache
from itertools import takewhile
from typing import Annotated, Any, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup, TyperOption

from keepstep.cli import show
from keepstep.cli.commands import (
    accounts,
    costs,
    files,
    jobs,
    live,
    metrics,
    nodes,
    projects,
    run,
    storage,
    study,
    watch,
)
from keepstep.cli.entry import launch
from keepstep.client.errors import BadInput, ClientError, StillRunning

SECTIONS = {
    "Overview": ("status",),
    "Without a server": ("launch",),
    "Jobs": ("run", "submit", "ls", "wait", "cancel", "suspend", "resume", "retry", "job"),
    "Look inside a job": ("get", "logs", "events", "incidents", "drill", "open", "port-forward"),
    "Results and numbers": ("download", "usage", "study"),
    "Nodes": ("node", "join"),
    "Team": ("project", "user"),
    "Server": ("up", "down", "demo", "doctor", "db"),
}


class ProgramCommand(TyperCommand):
    """A command whose last argument is a program with its arguments."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Insert `--` before the user's program, so that its options are not parsed as ours."""
        if ctx.resilient_parsing:  # the shell asks for completions, so say nothing
            return super().parse_args(ctx, args)
        options = [param for param in self.params if isinstance(param, TyperOption)]
        takes_value = {name: not option.is_flag for option in options for name in option.opts}
        takes_value["--help"] = False  # but not -h, because of `df -h`
        leading_arguments = len(self.params) - len(options) - 1  # all but the program itself
        words, taken_options = insert_separator(args, takes_value, leading_arguments)
        if taken_options:
            show.print_remark(
                f"warning: KeepStep takes {', '.join(taken_options)} for itself. "
                "To pass options to your program, put `--` before it"
            )
        return super().parse_args(ctx, words)


def insert_separator(
    words: list[str], takes_value: Mapping[str, bool], leading_arguments: int
) -> tuple[list[str], list[str]]:
    """Insert `--` before the user's program in ``words``, if the program has options.

    Return the new words, and the options that we take for ourselves although they follow the
    program. ``takes_value``: our options by name. ``leading_arguments``: how many arguments come
    before the program, such as JOB.

    Raises BadInput if our options are mixed with the program's words, because a script may have its
    own `--gpus` or `-d`.
    """
    # Sort the words into arguments and options. The program is the first argument after the leading
    # ones, and each option after it could be ours or the program's.
    argument_positions: list[int] = []
    options_after_program: list[str] = []
    has_argument_after_option = False
    remaining = enumerate(words)
    for position, word in remaining:
        if word == "--":
            break
        if word == "-" or not word.startswith("-"):
            argument_positions.append(position)
            has_argument_after_option = bool(options_after_program)
        elif len(argument_positions) > leading_arguments:
            options_after_program.append(word.partition("=")[0])
        if takes_value.get(word):
            next(remaining, None)  # skip the option's value
    our_options = [name for name in options_after_program if name in takes_value]
    # If only our own options follow, at the very end, the program has none and needs no `--`.
    if our_options == options_after_program and not has_argument_after_option:
        return words, our_options
    # Otherwise the program has options or words of its own. If some of ours are among them, that is
    # ambiguous.
    program_position = argument_positions[leading_arguments]
    if our_options:
        raise BadInput(
            f"could be for KeepStep or for your program. "
            f"Put KeepStep's options first, then `-- {words[program_position]} ...`",
            field=our_options[0],
        )
    return [*words[:program_position], "--", *words[program_position:]], []


def suggest_command(word: str, summaries: Mapping[str, str]) -> str | None:
    """Return the command that ``word`` misspells, or else the first one whose summary has that
    word. ``summaries``: by name, such as "ls" or "job plan". Earlier ones win.
    """
    by_last_word = {name.split()[-1]: name for name in reversed(list(summaries))}
    # Compare only names with the same first letter, or `export` would be a typo of `report`.
    same_initial = [name for name in by_last_word if name[:1] == word[:1]]
    close = get_close_matches(word, same_initial, n=1, cutoff=0.75)
    misspelled = [by_last_word[name] for name in close]
    described = [
        name for name, summary in summaries.items() if word in re.findall(r"\w+", summary.lower())
    ]
    candidates = misspelled + described
    return candidates[0] if candidates else None


class SectionedGroup(TyperGroup):
    """Lists the commands by section, and suggests one for an unknown name."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Find the command, or fail with at most one suggestion."""
        word = args[0]
        if word in self.commands or word.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        names = [name for section in SECTIONS.values() for name in section if name in self.commands]
        commands = {name: self.commands[name] for name in names}
        for group in names:
            members = getattr(commands[group], "commands", {})
            # Many groups have a `list`, but whoever types only that means `ls`.
            commands |= {f"{group} {name}": members[name] for name in members if name != "list"}
        summaries = {name: each.get_short_help_str(limit=200) for name, each in commands.items()}
        name = suggest_command(word.lower(), summaries)
        advice = (
            f"Did you mean `keepstep {name}`? {summaries[name]}"
            if name
            else "To list all commands, run `keepstep --help`"
        )
        return ctx.fail(f"No such command {word!r}. {advice}")

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        """Write one list per section, without the commands that are not installed."""
        width = max(map(len, self.commands))
        limit = formatter.width - width - 4  # the indent and the gap between the columns
        for title, names in SECTIONS.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(limit))
                for name in names
                if name in self.commands
            ]
            if rows:
                with formatter.section(title):
                    formatter.write_dl(rows)


class JobGroup(TyperGroup):
    """Points to the top-level commands, because most of those are about jobs too."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if any(args[0] in names for names in SECTIONS.values()) and not ctx.resilient_parsing:
            ctx.fail(f"No such command {args[0]!r}. Did you mean `keepstep {args[0]}`?")
        return super().resolve_command(ctx, args)


HELP = """Run training jobs on a cluster, and keep them going when processes, GPUs and nodes fail.

Commands find the server on this machine through --state-dir or KEEPSTEP_STATE_DIR. To use another
server, run `keepstep user login`, or set KEEPSTEP_SERVER and KEEPSTEP_TOKEN. Exit code 2 means
that the input was invalid, the server refused the request, or it did not answer.

The commands that run a server or a node come with keepstep[server]."""

# A wrong option or argument. Depending on its version, typer takes this class from click or has its
# own.
UsageError: Any = typer.BadParameter.__base__

app = typer.Typer(
    cls=SectionedGroup,
    help=HELP,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings={"help_option_names": ["-h", "--help"]},
)
COMMANDS: list[Callable[..., None]] = [
    nodes.status,
    jobs.submit,
    jobs.ls,
    jobs.get,
    costs.usage,
    watch.logs,
    watch.events,
    watch.incidents,
    jobs.cancel,
    jobs.suspend,
    jobs.resume,
    jobs.retry,
    jobs.wait,
    jobs.drill,
    files.download,
]
job = typer.Typer(
    cls=JobGroup,
    help="Plan, change or delete a job; see its checkpoints and more.",
    no_args_is_help=True,
    rich_markup_mode=None,
)
JOB_COMMANDS: list[Callable[..., None]] = [
    jobs.plan,
    storage.delete,
    files.checkpoints,
    metrics.metrics,
    files.files,
    live.stacks,
]
SERVER_COMMANDS = (
    "up",
    "down",
    "join",
    "head",
    "worker",
    "doctor",
    "demo",
    "db",
)

for command in COMMANDS:
    app.command(command.__name__)(command)
app.command("run", cls=ProgramCommand)(run.run)
# ``entry`` runs it. This lists it, and serves `python -m keepstep.cli.main`.
ANY_WORDS = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}
app.command("launch", context_settings=ANY_WORDS)(launch)
job.command("exec", cls=ProgramCommand)(live.exec_command)
app.command("open")(accounts.open_pages)
app.command("port-forward")(live.port_forward)
for command in JOB_COMMANDS:
    job.command()(command)
job.command("set")(jobs.set_job)
projects.project.add_typer(projects.target, name="target")
app.add_typer(job, name="job")
app.add_typer(nodes.node, name="node")
app.add_typer(accounts.user, name="user")
app.add_typer(projects.project, name="project")
app.add_typer(study.study, name="study")


@cache
def add_server_commands() -> bool:
    """Add the commands of keepstep[server] to ``app``. Return False if it is not installed."""
    from importlib.metadata import entry_points

    entries = entry_points(group="keepstep.commands")
    for entry in entries:
        entry.load()(app)
    return bool(entries)


def _choose_app(word: str = "", subcommand: str = "") -> typer.Typer:
    """Return an app that has only the command ``word``, or else the full app.

    That saves time: building all commands takes a tenth of a second, and so does the search for
    the server's commands.
    """
    if word == "node" and subcommand in ("", "record", "-h", "--help"):
        add_server_commands()
    narrowed = copy(app)
    narrowed.registered_commands = [
        command for command in app.registered_commands if command.name == word
    ]
    narrowed.registered_groups = [group for group in app.registered_groups if group.name == word]
    if narrowed.registered_commands or narrowed.registered_groups:
        return narrowed
    if not add_server_commands() and word in SERVER_COMMANDS:
        raise BadInput(
            f"`keepstep {word}` needs the server, but this environment has only the client. "
            "Install keepstep[server]"
        )
    return app


def _print_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        print(f"keepstep {version('keepstep')}")
        raise typer.Exit


@app.callback()
def _main(
    _version: Annotated[
        bool,
        typer.Option(
            "--version", help="Print the version.", callback=_print_version, is_eager=True
        ),
    ] = False,
) -> None:
    pass


def main() -> None:
    """Run the command line and exit with its code."""
    # Escape control characters in all that we print.
    show.guard_streams()
    atexit.register(gc.freeze)  # or Python would scan all modules for garbage when it exits
    # Errors must be JSON even if parsing fails, so look for the option ourselves.
    as_json = "--json" in takewhile(lambda word: word != "--", sys.argv)
    try:
        chosen_app = _choose_app(*sys.argv[1:3])
        # In standalone mode, typer prints usage errors itself, as text. For JSON, it must raise
        # them instead.
        sys.exit(chosen_app(standalone_mode=not as_json))
    except ClientError as error:
        _exit_with_error(error, as_json)
    except UsageError as error:
        option = getattr(error, "param", None)  # it is set if an option has a bad value
        if option and error.message:
            _exit_with_error(BadInput(error.message, field=option.opts[0]), as_json)
        _exit_with_error(BadInput(error.format_message()), as_json)
    except OSError as error:
        message = f"{error.filename}: {error.strerror}" if error.filename else str(error)
        _exit_with_error(BadInput(message), as_json)


def _exit_with_error(error: ClientError, as_json: bool) -> NoReturn:
    if as_json:
        show.print_json(error.problem, sys.stderr)
    else:
        for line in error.lines:
            show.print_remark(f"error: {line}")
    sys.exit(show.TIMED_OUT if isinstance(error, StillRunning) else show.BAD_INPUT)


if __name__ == "__main__":
    main()
