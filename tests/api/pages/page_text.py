"""Reads the visible text of a job's page."""

from __future__ import annotations

import html
import re

from tests.api.conftest import Running


def page_text(server: Running, path: str) -> str:
    markup = server.http.get(f"/jobs/{path}").raise_for_status().text
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", markup)).split())


def missing(text: str, *parts: str) -> list[str]:
    return [part for part in parts if part not in text]
