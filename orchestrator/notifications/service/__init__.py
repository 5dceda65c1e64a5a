"""Manages the receivers of notifications, and delivers saved notifications to them."""
