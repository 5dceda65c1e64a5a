"""Finds state that training changes but that no snapshot holds. It only warns.

Start at ``unsaved_state``.
"""
