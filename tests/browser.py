"""Drives the chromium on PATH with Playwright, which downloads no browser of its own."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright

PATIENCE_MS = 60_000  # for anything that a test waits for; a busy machine is slow
WIDE, NARROW = 1280, 390


@contextmanager
def browser(address: str, token: str | None = None, *, script: bool = True) -> Iterator[Page]:
    """Open a tab for the server at ``address``, and log in if there is a ``token``. Skips the test if there is no chromium.

    Fails at the end if a script raised an error or a page broke the content security policy."""
    program = shutil.which("chromium") or pytest.skip("no chromium on PATH")
    problems: list[str] = []
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=program, args=["--disable-gpu"]) as chromium:
        context = chromium.new_context(
            base_url=address, java_script_enabled=script, viewport={"width": WIDE, "height": 900}, ignore_https_errors=True
        )
        context.set_default_timeout(PATIENCE_MS)
        context.on("weberror", lambda event: problems.append(str(event.error)))
        context.on("console", lambda line: problems.append(line.text) if "Content Security Policy" in line.text else None)
        page = context.new_page()
        if token is not None:
            page.goto("/login")
            log_in(page, token)
        yield page
    assert not problems, problems


def log_in(page: Page, token: str) -> None:
    """Fill in the login form that ``page`` shows."""
    page.locator("input[type=password]").fill(token)
    page.keyboard.press("Enter")
    page.wait_for_url(lambda url: "/login" not in url)


def screenshots(page: Page, folder: Path, name: str) -> None:
    """Save ``<name>-<light|dark>-<width>.png``."""
    for width in (NARROW, WIDE):
        page.set_viewport_size({"width": width, "height": 900})
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            page.screenshot(path=folder / f"{name}-{scheme}-{width}.png", full_page=True, caret="initial")
