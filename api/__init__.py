"""The server's interfaces: the REST API, the web pages, and commands such as ``keepstep up``.

Start with ``server.app``.
"""
