import json
import os

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["orders"]
ROOT_URLCONF = "orders.views"
DATABASES = {"default": json.loads(os.environ["OUTLET_DATABASE"])}
TASKS = {"default": {"BACKEND": "zcluster.django.JobsBackend", "QUEUES": ["default", "mail"]}}
TASKS["other"] = {"BACKEND": "django.tasks.backends.dummy.DummyBackend", "QUEUES": []}
MAILERS = {"default": {"BACKEND": "absent.Backend"}}  # a job fails unless the test has replaced it
