"""Stored pickles name this module."""

from zcluster.host.release import moved

moved.forward(__name__)
