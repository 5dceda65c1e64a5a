"""open: show the web pages in a browser."""

from __future__ import annotations

import html
import os
import sys
import webbrowser
from contextlib import suppress
from typing import Annotated

import typer
from platformdirs import user_cache_path

from keepstep.cli.commands.options import AsJson, StateDir, connect
from keepstep.cli.output import show

# Without any of them, Python would start a text browser.
DESKTOP_VARIABLES = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")


def open_pages(
    job: Annotated[
        str | None,
        typer.Argument(metavar="[JOB]", help="Job id or name. Default: the list of jobs."),
    ] = None,
    browser: Annotated[bool, typer.Option(help="Start a browser, or only print the link.")] = True,
    as_json: AsJson = False,
    state_dir: StateDir = None,
) -> None:
    """Open the web pages in your browser, and sign in.

    Also prints the link, which works once within 5 minutes. With --json, no browser starts.
    """
    client = connect(state_dir)
    link = client.login_link("/jobs" if job is None else f"/jobs/{client.get(job)['id']}")
    if as_json:
        show.print_json({"url": link})
        return
    show.print_remark("This link signs you in. It works once, within 5 minutes:")
    print(link, flush=True)
    has_desktop = sys.platform != "linux" or any(os.environ.get(name) for name in DESKTOP_VARIABLES)
    if browser and has_desktop:
        with suppress(OSError):  # the printed link still works
            _start_browser(link)


def _start_browser(link: str) -> None:
    """Open the link in a browser, through a private file that redirects to it.

    In the browser's command line, other users could read the link and use it first.
    """
    path = user_cache_path("keepstep", ensure_exists=True) / "open.html"
    with open(
        path, "w", encoding="utf-8", opener=lambda name, flags: os.open(name, flags, 0o600)
    ) as file:
        file.write(
            "<!doctype html><title>KeepStep</title>"
            f'<meta http-equiv="refresh" content="0; url={html.escape(link)}">'
        )
    webbrowser.open(path.as_uri())
