"""How a machine joins the built-in cluster.

``join_client`` runs on that machine, and ``gate`` in the server.
"""
