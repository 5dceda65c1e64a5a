"""A look into a running job: the stacks of its ranks, and commands beside them."""

from base64 import b64decode, b64encode
from typing import Annotated

from fastapi import APIRouter, Path, Query
from pydantic import AfterValidator, Field, model_validator

from api.http import threads
from api.http.body import RequestBody
from api.http.errors import error_responses
from api.http.formats import Page
from api.rest.dependencies import InjectedUseCases, JobRefParam
from keepstep import schemas
from keepstep.common.validation import EXEC_LEASE_S
from orchestrator.jobs.spec.sections import MAX_WORLD_SIZE
from orchestrator.jobs.spec.value_types import make_spec_error
from workers.contract.orders import CHUNK_BYTES, ExecInput, Terminal

router = APIRouter(
    prefix="/jobs/{ref}",
    tags=["inside a job"],
    responses=error_responses(404, 409, 422),
)
ExecId = Annotated[
    str, Path(min_length=1, max_length=100, description="Id of the command, 1 to 100 characters.")
]
COMMAND_BYTES = 16 * 1024


def _validate_command(command: list[str]) -> list[str]:
    has_empty_program = bool(command) and command[0] == ""
    if has_empty_program or any("\0" in word for word in command):
        raise make_spec_error(
            "must not contain NUL (\\u0000), and its first string must not be empty"
        )
    size = sum(len(word.encode()) + 1 for word in command)  # each argument ends with a NUL
    if size > COMMAND_BYTES:
        raise make_spec_error(
            f"has {size} bytes; at most {COMMAND_BYTES} are possible, send long text as input"
        )
    return command


def _validate_base64(text: str) -> str:
    try:
        b64decode(text, validate=True)
    except ValueError:
        raise make_spec_error("must be base64 with padding") from None
    return text


class TerminalRequest(RequestBody):
    """The client's terminal."""

    rows: int = Field(ge=0, le=65535, description="0 to 65535.")
    columns: int = Field(ge=0, le=65535, description="0 to 65535.")
    term: str = Field(
        "xterm",
        pattern=r"^[A-Za-z0-9.+_-]{1,100}$",
        description="The value of TERM: 1 to 100 letters, digits and . + _ -",
    )


class ExecRequest(RequestBody):
    """A command to run beside a rank."""

    rank: int = Field(
        0,
        ge=0,
        lt=MAX_WORLD_SIZE,
        description=f"0 to world size - 1, at most {MAX_WORLD_SIZE - 1}.",
    )
    command: Annotated[list[str], AfterValidator(_validate_command)] = Field(
        [], description="Program and arguments, 16 KiB in all; empty: a shell."
    )
    terminal: TerminalRequest | None = Field(
        None, description="{rows, columns, term}: give the command a terminal; null: pipes."
    )
    port: int | None = Field(
        None,
        ge=1,
        le=65535,
        description=(
            "1 to 65535: run no command, but open a tunnel to this port of the job. "
            "Only `keepstep port-forward` knows the format of its input and output."
        ),
    )

    @model_validator(mode="after")
    def _refuse_port_with_command(self) -> ExecRequest:
        if self.port and (self.command or self.terminal):
            raise make_spec_error("runs no command; leave out `command` and `terminal`", "port")
        return self


class InputRequest(RequestBody):
    """Input for a command. An empty body only shows that the client is still there."""

    offset: int = Field(
        0,
        ge=0,
        lt=2**63,
        description="Bytes of input before `data`. What the command has already got is skipped.",
    )
    data: Annotated[str, AfterValidator(_validate_base64)] = Field(
        "", max_length=2 * CHUNK_BYTES, description="Base64, at most 64 KiB of it."
    )
    close: bool = Field(False, description="true: the input ends after `data`.")
    interrupt: bool = Field(False, description="true: send SIGINT.")
    kill: bool = Field(
        False, description="true: kill the command and all that it has started, and send nothing."
    )
    terminal: TerminalRequest | None = Field(
        None, description="{rows, columns}: the new size of the window."
    )


def _to_terminal(asked: TerminalRequest | None) -> Terminal | None:
    return None if asked is None else Terminal(asked.rows, asked.columns, asked.term)


@router.get("/stacks", summary="Get the stacks of all ranks", responses=error_responses(409))
@threads.in_own_lane
def list_stacks(use_cases: InjectedUseCases, ref: JobRefParam) -> Page[schemas.Stack]:
    """Shows what each rank does now, without pausing it.

    Ranks with equal stacks share one item. There is only one page.
    """
    return Page[schemas.Stack](
        items=[
            schemas.Stack(ranks=ranks, text=text)
            for text, ranks in use_cases.inspection.stacks(ref).items()
        ],
        next_cursor=None,
    )


@router.post(
    "/execs",
    summary="Run a command in a job",
    status_code=201,
    responses=error_responses(409, 413),
    description=(
        "Records the command in the job's events. "
        "It starts with the first request for its input or output. "
        f"After {EXEC_LEASE_S:g} s without such a request, "
        "KeepStep kills it and all that it has started."
    ),
)
@threads.in_own_lane
def open_exec(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    asked: ExecRequest,
) -> schemas.Exec:
    job, exec_id = use_cases.inspection.open(
        ref, asked.rank, asked.command, _to_terminal(asked.terminal), asked.port
    )
    return schemas.Exec(id=exec_id, job_id=job.id)


@router.post(
    "/execs/{exec_id}",
    summary="Send input or a signal to a command",
    responses=error_responses(413),
)
@threads.in_own_lane
def write_exec(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    exec_id: ExecId,
    asked: InputRequest,
) -> schemas.ExecInput:
    """The command may accept only a part of `data`. Send the rest again."""
    if asked.kill:
        use_cases.inspection.end(ref, exec_id)
        return schemas.ExecInput(accepted=asked.offset)
    exec_input = ExecInput(
        asked.offset,
        b64decode(asked.data),
        asked.close,
        asked.interrupt,
        _to_terminal(asked.terminal),
    )
    return schemas.ExecInput(accepted=use_cases.inspection.write(ref, exec_id, exec_input))


@router.get("/execs/{exec_id}", summary="Read the output of a command")
async def read_exec(
    use_cases: InjectedUseCases,
    ref: JobRefParam,
    exec_id: ExecId,
    number: Annotated[
        int,
        Query(
            ge=0,
            lt=2**63,
            description="0 for the first piece, then 1, and so on. You can repeat the last one.",
        ),
    ] = 0,
) -> schemas.ExecOutput:
    """Waits up to a second for the next piece of output, which may be empty.

    Secrets are masked as in logs, except in the tunnel to a port.
    """
    # More threads would use up the calls to Ray that the control loop needs too. Reads of commands
    # mostly wait, so tunnels must not queue behind them.
    lane = threads.Lane("tunnel-output" if exec_id.endswith("-port") else "exec-output", "server")
    output = await lane.run(use_cases.inspection.read, ref, exec_id, number)
    return schemas.ExecOutput(
        stdout=b64encode(output.stdout).decode(),
        stderr=b64encode(output.stderr).decode(),
        exit_code=output.exit_code,
    )
