"""Runs `keepstep up` and `keepstep join` as services of systemd."""
