"""Prepares a node for a job's ranks: code, packages, image and inputs. Start with ``node``."""
