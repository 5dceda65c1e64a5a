# The node looks healthy, but computes and sends wrong numbers. Only active checks find that. Written by hand.
- at: 0
  failing_checks: [matrix, network]
