"""A service whose constructor prepares its SQL sessions."""

import django
from django.conf import settings
from django.db import connections, transaction
from settings import DATABASE, DATABASES

import zcluster

settings.configure(DATABASES=DATABASES | {"pooled": DATABASE | {"OPTIONS": {"pool": True}, "CONN_HEALTH_CHECKS": True}})
django.setup()


def query(statement, using="default"):
    with connections[using].cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]


@zcluster.service
class Prepared:
    def __init__(self):
        for alias in connections:
            query("set application_name = 'prepared'", alias)

    def names(self):
        return [query("show application_name", alias) for alias in connections]

    def divide_by_zero(self):
        with transaction.atomic():
            query("select 1 / 0")
