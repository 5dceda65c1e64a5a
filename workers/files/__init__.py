"""The files that a job writes itself: its outputs, and copies of its folders in an object store."""
