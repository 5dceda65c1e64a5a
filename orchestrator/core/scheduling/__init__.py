"""Decides which jobs get which nodes, and which jobs make room for them. PURE.

    World -> ``queue`` -> requests and holders -> ``scheduler`` -> placements and claims -> ``explanations``

``scheduler`` knows nothing about jobs, attempts or Ray, so traces and property tests run through the same code as a cluster.
"""
