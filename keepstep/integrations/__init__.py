"""Hooks and callbacks for libraries on top of a framework: trainers and trackers.

``keepstep.frameworks.site.sitecustomize`` installs each hook when a job imports its library.
"""
