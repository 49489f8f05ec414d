"""Pickle what another process cannot import."""
