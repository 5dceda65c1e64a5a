"""Collects evidence about ranks from the kernel, /proc and py-spy.

``workers.policy.diagnosis`` draws the conclusions.
"""
