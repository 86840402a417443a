"""Renewals, restores, restarts and runbooks."""
