"""Nothing makes test databases here. At first, only the job loads Django."""

import importlib

import django
import work

from zcluster.testing import jobs_under_test

if __name__ == "__main__":
    for _ in range(2):
        with jobs_under_test(nodes=1) as jobs:
            assert "may not use" in work.run(jobs, "default")[0]
        django.setup()
        importlib.import_module("django.db")
