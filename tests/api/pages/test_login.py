"""Signing in and out, and what a session permits."""

from __future__ import annotations

from tests.api.pages.conftest import Visitor


def test_the_address_leads_to_the_login_or_the_jobs(stranger: Visitor, visitor: Visitor) -> None:
    assert "Paste your token" in stranger.get("/", follow_redirects=True).text
    assert visitor.get("/").headers["Location"] == visitor.get("/login").headers["Location"] == "/jobs"
