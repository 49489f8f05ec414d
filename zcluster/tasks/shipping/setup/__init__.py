"""Repeat the set-up of a program in its runners."""
