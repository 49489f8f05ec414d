"""The same project, with that application."""

from settings import DATABASES, SECRET_KEY

__all__ = ["DATABASES", "SECRET_KEY"]
INSTALLED_APPS = ["early"]
