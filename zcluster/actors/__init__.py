"""Actors: objects that live in processes of their own."""
