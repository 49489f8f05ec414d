"""A project on SQLite, whose tests try to empty its databases."""

SECRET_KEY = "only for tests"
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
ALIASES = ("default", "memory", "careless", "wanted", "pooled")
DATABASES = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.db"} for alias in ALIASES}
DATABASES["default"]["TEST"] = {"NAME": "test.db"}
