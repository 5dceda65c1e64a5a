"""Decides which job gets which nodes, and which must make room."""
