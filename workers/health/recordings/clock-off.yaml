# The clock is a minute off. Written by hand.
- at: 0
  clock: {offset_seconds: 60}
