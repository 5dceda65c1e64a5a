"""What all requests share: bodies, errors, formats, headers, streams and thread pools."""
