"""The files that a script writes itself: its outputs, its checkpoints and its working folder."""
