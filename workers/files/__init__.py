"""The files that a script writes itself: its outputs and its working folder."""
