"""The web pages, which the server renders. Start with ``app``.

``routes`` load the data, ``views`` arrange it, and ``templates/`` show it.
"""
