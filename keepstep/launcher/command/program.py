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
        """The command line that starts this program."""
        switch = [f"-{letter}" for letter, kind in KINDS.items() if letter and kind == self.kind]
        return [self.interpreter, *self.flags, *switch, *self.argv]

    def first_path_entry(self) -> str | None:
        """Return the entry that Python would put first in ``sys.path``, or None."""
        script = self.argv[0]
        if self.kind == "script" and _holds_modules(script):
            return script
        # With -P or -I, Python adds neither the script's folder nor the working directory.
        if _SAFE_PATH:
            return None
        if self.kind == "script":
            return os.path.dirname(os.path.realpath(script))
        return os.getcwd() if self.kind == "module" else ""

    def execute(self) -> None:
        """Run the program in this process as ``__main__``, the way the interpreter would."""
        main = type(sys)("__main__")  # pickle and multiprocessing look up classes in it
        main.__dict__.update(__builtins__=sys.modules["builtins"])
        # These versions give ``__main__`` an empty dict of annotations.
        if sys.version_info < (3, 14):
            main.__annotations__ = {}
        sys.modules["__main__"] = main
        sys.orig_argv = self.command
        sys.argv = list(self.argv)
        first_path_entry = self.first_path_entry()
        if first_path_entry is not None:
            sys.path.insert(0, first_path_entry)
        if self.kind == "code":
            sys.argv[0] = "-c"
            exec(compile(self.argv[0], "<string>", "exec", dont_inherit=True), main.__dict__)
        elif self.kind == "module" or _holds_modules(self.argv[0]):
            import runpy

            # The interpreter calls the same function for `-m`, and for a folder or zip archive. Its
            # second argument makes it put the module's path into ``sys.argv[0]``.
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
    interpreter, *remaining_words = command
    if os.path.basename(interpreter) not in ("python", "python3"):
        return None
    if "/" in interpreter and interpreter != python:
        return None
    flags: list[str] = []
    while remaining_words:
        word = remaining_words.pop(0)
        if not word.startswith("-"):
            return PythonProgram(interpreter, flags, "script", [word, *remaining_words])
        # In "-uWignore", the switches are "-u", the option's letter is "W", and "ignore" follows.
        option = word[1:].lstrip(SWITCHES)
        switches = word.removesuffix(option)
        has_switches = switches != "-"
        if has_switches and not option:
            flags.append(word)
            continue
        letter = option[:1]
        attached_value = option[1:]
        if letter not in ("m", "c", "W", "X"):  # also for "-" alone, which reads from stdin
            return None
        if not attached_value and not remaining_words:
            return None
        value = attached_value or remaining_words.pop(0)
        # -m and -c end Python's options. -W and -X take a value, and more options may follow.
        if letter in KINDS:
            if has_switches:
                flags.append(switches)
            return PythonProgram(interpreter, flags, KINDS[letter], [value, *remaining_words])
        flags += [switches + letter, value]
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


def _run_file(path: str, namespace: dict[str, object]) -> None:
    loader: machinery.SourcelessFileLoader | machinery.SourceFileLoader
    if path.endswith(".pyc"):
        loader = machinery.SourcelessFileLoader("__main__", path)
        code = loader.get_code("__main__")
        assert code is not None
    else:
        loader = machinery.SourceFileLoader("__main__", path)
        with open(path, "rb") as file:
            code = compile(file.read(), path, "exec", dont_inherit=True)
    namespace.update(__file__=path, __cached__=None, __loader__=loader)
    exec(code, namespace)


def run_program(program: PythonProgram, report_error: "Callable[[BaseException], None]") -> int:
    """Run the program and return the exit code that Python would give.

    ``report_error`` is called with the exception that ended it.
    """
    rank_pid = os.getpid()
    # A project's package named `api`, for example, must win over the one of KeepStep's server.
    sys.meta_path.insert(0, ProjectPackages)  # type: ignore[arg-type]
    try:
        program.execute()
        return 0
    except SystemExit as stop:
        code = _exit_code(stop)
        if type(stop.__context__).__module__ == "runpy":  # ``python -m`` did not find the module
            report_error(ImportError(str(stop.__context__)))
        elif code and stop.__context__ is not None and os.getpid() == rank_pid:
            # The script has caught an exception, and exits with an error because of it.
            report_error(stop)
    except BaseException as error:
        code = 130 if isinstance(error, KeyboardInterrupt) else 1  # 130 is 128 + SIGINT
        _print_traceback(error)
        if os.getpid() == rank_pid:  # not in a child that the script forked
            report_error(error)
    # Exit handlers cannot see the exit code, so record a failure for them in ``exit_status``. If
    # that module is not loaded, no handler needs to know.
    exit_status = sys.modules.get("keepstep.common.training_exit")
    if code and exit_status is not None:
        exit_status.mark_failed(code)
    return code


class ProjectPackages:
    """An import hook that prefers a project's package to the server's package of the same name.

    It does so even if the project's package has no ``__init__.py``.
    """

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> object:
        if path is not None or name not in SERVER_PACKAGES:
            return None
        # The server's packages lie beside `keepstep`, so search everywhere but there.
        keepstep_install_folder = os.path.realpath(__file__).rsplit(os.sep, 4)[0]
        folders = [
            folder for folder in sys.path if os.path.realpath(folder) != keepstep_install_folder
        ]
        return machinery.PathFinder.find_spec(name, folders)


def _exit_code(stop: SystemExit) -> int:
    """Return the exit code for ``sys.exit(value)``, and print a value that is not a number."""
    if stop.code is None:
        return 0
    if isinstance(stop.code, int):
        return stop.code
    print(stop.code, file=sys.stderr, flush=True)
    return 1


def _print_traceback(error: BaseException) -> None:
    """Print the traceback as Python does, but without KeepStep's frames."""
    trace = error.__traceback__
    # From Python 3.11 on, runpy is frozen, so its frames have another file name.
    runpy_file = os.path.join(os.path.dirname(os.__file__), "runpy.py")
    hidden_files = (__file__, "<frozen runpy>", runpy_file)
    while trace is not None and trace.tb_frame.f_code.co_filename in hidden_files:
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
    """Run the program that ``cold_command`` has put on this interpreter's command line."""
    # Unless it runs with -P or -I, Python has put this file's folder first in ``sys.path``. That
    # place belongs to the user's program.
    if not _SAFE_PATH:
        del sys.path[0]
    # The interpreter's options stand between its name and this file.
    flags = sys.orig_argv[1 : -len(sys.argv)]
    facts, interpreter, kind, *argv = sys.argv[1:]
    # Copy the variables now: the error report masks the secrets in them, and the script may remove
    # some.
    environment = dict(os.environ)
    return run_program(
        PythonProgram(interpreter, flags, kind, argv),
        lambda error: _report(error, facts, environment),
    )


def _report(error: BaseException, facts: str, environment: dict[str, str]) -> None:
    """Record the exception that ended the script, for the job's incident.

    That needs the standard library, so set aside any of the script's modules that shadow it.
    """
    stdlib_folder = os.path.dirname(os.__file__)
    original_path = sys.path[:]
    shadowing_modules = {}
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None)
        if (
            name.partition(".")[0] in sys.stdlib_module_names
            and file
            and not file.startswith(stdlib_folder)
        ):
            shadowing_modules[name] = sys.modules.pop(name)
    sys.path.sort(key=lambda entry: not entry.startswith(stdlib_folder))  # standard library first
    try:
        from keepstep.run.errors import report_error

        report_error(error, facts, environment)
    except Exception as problem:
        print(
            "keepstep: The job's incident will lack this exception, because recording it failed: "
            f"{problem!r}",
            file=sys.stderr,
        )
    finally:
        sys.path[:] = original_path
        sys.modules.update(shadowing_modules)


if __name__ == "__main__":
    sys.exit(_main())
