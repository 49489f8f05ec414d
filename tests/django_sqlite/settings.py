"""A project on SQLite, whose tests try to empty its databases."""

SECRET_KEY = "only for tests"
ALIASES = ("default", "memory", "careless", "wanted", "scratch")
DATABASES = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{alias}.db"} for alias in ALIASES}
DATABASES["default"]["TEST"] = {"NAME": "test.db"}
DATABASES["scratch"]["TEST"] = {"NAME": "scratch.db"}
