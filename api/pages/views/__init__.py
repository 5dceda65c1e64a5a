"""PURE: turns records into the rows, figures and sentences that templates show."""
