"""The settings of the application in this directory. The test writes database.json into its copy."""

import json
from pathlib import Path

DATABASE = json.loads(Path(__file__).with_name("database.json").read_text())
DEBUG = True
SECRET_KEY = "test"
TASKS = {"default": {"BACKEND": "zcluster.django.JobsBackend"}}
DATABASES = {
    "default": DATABASE,
    "lasting": DATABASE | {"CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True},
}
