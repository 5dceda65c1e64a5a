"""Finds state that training changes but that no snapshot holds. Start reading at ``watch``."""
