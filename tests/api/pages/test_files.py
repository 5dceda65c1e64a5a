"""The page with a job's files."""

import re

from tests.api.conftest import Running
from tests.api.job_files import job_with_outputs
from tests.api.pages.conftest import Visitor


def test_files_are_listed_as_text_and_can_be_downloaded(server: Running, visitor: Visitor) -> None:
    page = visitor.get(f"/jobs/{job_with_outputs(server, {'<img>&#.html': b'<script>'}).name}/files").text
    assert "outputs/model/&lt;img&gt;&amp;#.html" in page
    answers = [visitor.get(link) for link in re.findall(r'href="([^"]*/files/download[^"]*)"', page)]
    assert [(one.content, one.headers["Content-Type"]) for one in answers] == [(b"<script>", "application/octet-stream")] * 2
