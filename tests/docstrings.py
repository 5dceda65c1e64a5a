"""Runs the example in the docstring of a class."""

import doctest


def check_example(documented: type) -> None:
    """Fail if the example is missing, shows no output, or shows the wrong one. It must import all that it uses."""
    name = documented.__name__
    test = doctest.DocTestParser().get_doctest(documented.__doc__ or "", globs={}, name=name, filename=None, lineno=0)
    assert any(example.want for example in test.examples), f"{name} has no example with output"
    report: list[str] = []
    result = doctest.DocTestRunner(verbose=False).run(test, out=report.append)
    assert not result.failed, "".join(report)
