"""What all requests share: limits, bodies, errors, pagination, streams and thread pools."""
