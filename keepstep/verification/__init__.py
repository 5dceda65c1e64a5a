"""Verifies a resume by comparing a repeated step with its first run. See docs/explanation/verification.md."""
