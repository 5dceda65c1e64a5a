"""The messages between server, coordinator, agents and monitors. Start with ``messages``.

Ray pickles a class by its path, and a new server talks to actors of the last release.
So keep the module, the name and the fields of every class that reaches the server.
"""
