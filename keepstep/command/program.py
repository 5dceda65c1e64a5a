"""Runs the user's Python program as ``__main__``, in a fork of the launcher or in a new interpreter
that executes this file.

The script sees the same ``__main__``, ``sys.argv`` and ``sys.path`` as with ``python train.py``.
Until it starts, this file imports only what every interpreter has loaded anyway, so that the
script's own modules take precedence.
"""

import os
import sys
from importlib import machinery  # sitecustomize has loaded it

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

SWITCHES = "bBdEIOPqRsSuv"  # interpreter options without a value; they can be combined
KINDS = {"": "script", "m": "module", "c": "code"}
# A project may have packages with these names too.
SERVER_PACKAGES = ("workers", "orchestrator", "api")
_SAFE_PATH = getattr(sys.flags, "safe_path", sys.flags.isolated)  # Python 3.10 has only -I


class PythonProgram:
    """A parsed Python command line.

    ``flags`` are interpreter options, ``kind`` is one of KINDS, and ``argv`` starts with the
    script, the module or the code.
    """

    def __init__(self, interpreter: str, flags: list[str], kind: str, argv: list[str]) -> None:
        self.interpreter = interpreter
        self.flags = flags
        self.kind = kind
        self.argv = argv

    @property
    def command(self) -> list[str]:
        switch = [f"-{letter}" for letter, kind in KINDS.items() if letter and kind == self.kind]
        return [self.interpreter, *self.flags, *switch, *self.argv]

    def path0(self) -> str | None:
        """Return the entry that Python would put first in ``sys.path``, or None."""
        script = self.argv[0]
        if self.kind == "script" and _holds_modules(script):
            return script
        if _SAFE_PATH:
            return None
        if self.kind == "script":
            return os.path.dirname(os.path.realpath(script))
        return os.getcwd() if self.kind == "module" else ""

    def execute(self) -> None:
        main = type(sys)("__main__")  # pickle and multiprocessing look up classes in it
        main.__dict__.update(__builtins__=sys.modules["builtins"])
        if sys.version_info < (3, 14):
            main.__annotations__ = {}
        sys.modules["__main__"] = main
        sys.orig_argv, sys.argv = self.command, list(self.argv)
        first = self.path0()
        if first is not None:
            sys.path.insert(0, first)
        if self.kind == "code":
            sys.argv[0] = "-c"
            exec(compile(self.argv[0], "<string>", "exec", dont_inherit=True), main.__dict__)
        elif self.kind == "module" or _holds_modules(self.argv[0]):
            import runpy

            is_module = self.kind == "module"
            module_name = self.argv[0] if is_module else "__main__"
            runpy._run_module_as_main(module_name, is_module)  # type: ignore[attr-defined]
        else:
            _run_file(os.path.join(os.getcwd(), self.argv[0]), main.__dict__)


def parse_python(command: list[str], python: str = sys.executable) -> PythonProgram | None:
    """Parse ``[python, options..., script | -m module | -c code, ...]``.

    Return None for any other command. A path to an interpreter counts only if it is ``python``, the
    one that runs the launcher.
    """
    interpreter, *rest = command
    if os.path.basename(interpreter) not in ("python", "python3") or (
        "/" in interpreter and interpreter != python
    ):
        return None
    flags: list[str] = []
    while rest:
        word = rest.pop(0)
        if not word.startswith("-"):
            return PythonProgram(interpreter, flags, "script", [word, *rest])
        option = word[1:].lstrip(SWITCHES)
        switches = word.removesuffix(option)
        if not option and switches != "-":
            flags.append(word)
            continue
        # "-" alone reads the program from stdin.
        if option[:1] not in tuple("mcWX") or not (option[1:] or rest):
            return None
        value = option[1:] or rest.pop(0)
        if option[0] in KINDS:
            return PythonProgram(
                interpreter,
                [*flags, *([switches] if switches != "-" else [])],
                KINDS[option[0]],
                [value, *rest],
            )
        flags += [switches + option[0], value]
    return None


def _holds_modules(path: str) -> bool:
    """Whether the path is a folder or zip archive with modules, whose ``__main__`` runs."""
    for hook in sys.path_hooks:
        try:
            hook(path)
            return True
        except ImportError:
            continue
    return False


def _run_file(path: str, space: dict[str, object]) -> None:
    loader: machinery.SourcelessFileLoader | machinery.SourceFileLoader
    if path.endswith(".pyc"):
        loader = machinery.SourcelessFileLoader("__main__", path)
        code = loader.get_code("__main__")
        assert code is not None
    else:
        loader = machinery.SourceFileLoader("__main__", path)
        with open(path, "rb") as file:
            code = compile(file.read(), path, "exec", dont_inherit=True)
    space.update(__file__=path, __cached__=None, __loader__=loader)
    exec(code, space)


def run_program(program: PythonProgram, report_error: "Callable[[BaseException], None]") -> int:
    """Run the program and return the exit code that Python would give.

    ``report_error`` is called with the exception that ended it.
    """
    rank = os.getpid()
    sys.meta_path.insert(0, ProjectPackages)  # type: ignore[arg-type]
    try:
        program.execute()
        return 0
    except SystemExit as stop:
        code = _exit_code(stop)
        if type(stop.__context__).__module__ == "runpy":  # ``python -m`` did not find the module
            report_error(ImportError(str(stop.__context__)))
        elif code and stop.__context__ is not None and os.getpid() == rank:
            report_error(stop)
    except BaseException as error:
        code = 130 if isinstance(error, KeyboardInterrupt) else 1
        _print_traceback(error)
        if os.getpid() == rank:  # not in a child that the script forked
            report_error(error)
    exit_status = sys.modules.get("keepstep.common.exit_status")
    if code and exit_status is not None:
        exit_status.mark_failed(code)
    return code


class ProjectPackages:
    """Import hook that prefers a project's own package to the server's package of the same name,
    even without ``__init__.py``.
    """

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> object:
        if path is not None or name not in SERVER_PACKAGES:
            return None
        ours = os.path.dirname(os.path.dirname(os.path.dirname(os.path.realpath(__file__))))
        folders = [folder for folder in sys.path if os.path.realpath(folder) != ours]
        return machinery.PathFinder.find_spec(name, folders)


def _exit_code(stop: SystemExit) -> int:
    if stop.code is None:
        return 0
    if isinstance(stop.code, int):
        return stop.code
    print(stop.code, file=sys.stderr, flush=True)
    return 1


def _print_traceback(error: BaseException) -> None:
    """Print the traceback as Python does, but without KeepStep's frames."""
    trace = error.__traceback__
    # It is frozen from Python 3.11 on.
    runpy_file = os.path.join(os.path.dirname(os.__file__), "runpy.py")
    while trace is not None and trace.tb_frame.f_code.co_filename in (
        __file__,
        "<frozen runpy>",
        runpy_file,
    ):
        trace = trace.tb_next
    error.__traceback__ = trace
    try:
        sys.excepthook(type(error), error, trace)
        sys.stderr.flush()
    except Exception:  # the user's hook failed
        return


# Starting in a new interpreter


def cold_command(program: PythonProgram, facts: str) -> list[str]:
    """Return the command that runs ``program`` in a new interpreter.

    ``facts`` is JSON for ``errors.report_error``.
    """
    return [
        sys.executable,
        *program.flags,
        __file__,
        facts,
        program.interpreter,
        program.kind,
        *program.argv,
    ]


def _main() -> int:
    if not _SAFE_PATH:
        del sys.path[0]  # this file's folder
    flags = sys.orig_argv[1 : -len(sys.argv)]
    facts, interpreter, kind, *argv = sys.argv[1:]
    environment = dict(os.environ)
    return run_program(
        PythonProgram(interpreter, flags, kind, argv),
        lambda error: _report(error, facts, environment),
    )


def _report(error: BaseException, facts: str, environment: dict[str, str]) -> None:
    """Report the exception.

    This needs the standard library, so set aside any modules with which the script replaced it.
    """
    library = os.path.dirname(os.__file__)
    path = sys.path[:]
    replaced = {}
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if (
            name.partition(".")[0] in sys.stdlib_module_names
            and file
            and not file.startswith(library)
        ):
            replaced[name] = sys.modules.pop(name)
    sys.path.sort(key=lambda entry: not entry.startswith(library))
    try:
        from keepstep.rank.reporting.errors import report_error

        report_error(error, facts, environment)
    except Exception as problem:
        print(
            "keepstep: The job's incident will lack this exception, because recording it failed: "
            f"{problem!r}",
            file=sys.stderr,
        )
    finally:
        sys.path[:] = path
        sys.modules.update(replaced)


if __name__ == "__main__":
    sys.exit(_main())
