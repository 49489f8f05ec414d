"""Stored pickles name this module: `moving.backup`, among the globals of a stored function."""

from zcluster.admin.backups.backup import backup_address

__all__ = ["backup_address"]
