"""Manages the targets of notifications, and delivers saved notifications to them."""
