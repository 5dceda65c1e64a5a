"""Reads the visible text of a job's page, and the chart of any page."""

import html
import json
import re
from typing import Any

from tests.api.conftest import Running


def page_text(server: Running, path: str) -> str:
    markup = server.http.get(f"/jobs/{path}").raise_for_status().text
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", markup)).split())


def missing_parts(text: str, *parts: str) -> list[str]:
    return [part for part in parts if part not in text]


def read_figure(server: Running, path: str) -> dict[str, Any]:
    """Return what Plotly gets to draw on the page at ``path``."""
    (figure,) = re.findall(r" figure='(.*?)'", server.http.get(path).raise_for_status().text)
    return json.loads(figure)


def read_traces(server: Running, path: str) -> dict[str, dict[str, Any]]:
    """Return the traces of a page's chart by name. One without a name has its type, or "marks"."""
    traces = [trace for trace in read_figure(server, path)["data"] if "fill" not in trace]
    return {trace.get("name") or trace.get("type", "marks"): trace for trace in traces}
