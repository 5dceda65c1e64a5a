"""Manages users, tokens and projects, and what each of them owns."""
