from pathlib import Path

DATABASE = Path(__file__).parents[1] / "db.sqlite3"

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "mysite.urls"
TIME_ZONE = "Europe/Berlin"
# The job runner is another program, so the tests must use the same database as it does.
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATABASE,
        "TEST": {"NAME": DATABASE},
        "OPTIONS": {"timeout": 60},
    }
}
TASKS = {
    "default": {
        "BACKEND": "zcluster.django.JobsBackend",
        "QUEUES": ["default", "mail"],
    }
}
