"""Checks of users' input that client, server and nodes apply alike."""
