"""Tells people what has happened, by webhook, mail or chat."""
