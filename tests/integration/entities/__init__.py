"""Durable handlers under agents."""
