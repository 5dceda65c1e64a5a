"""`keepstep launch`: runs one job in the caller's folder, on machines that others have handed out.

Each node runs the command, and so one node of Ray. The first node also runs the server.
"""
