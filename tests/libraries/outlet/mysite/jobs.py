import os

from zcluster.django import serve_tasks

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
serve_tasks(__name__)
