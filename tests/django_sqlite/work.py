"""Work that tries to empty a database, and returns the number of deleted rows or the refusal."""

import zcluster


@zcluster.job
def purge(alias):
    from django.db import connections

    try:
        with connections[alias].cursor() as cursor:
            cursor.execute("create table if not exists invoices (id)")
            return cursor.execute("delete from invoices").rowcount
    except AssertionError as error:
        return str(error)


def purge_tenant(name):
    from django.db import connection

    connection.close()
    connection.settings_dict["NAME"] = name
    return purge("default")


def mail_backend():
    from django.conf import settings

    return str(settings.MAILERS)


def count_run(cluster=None):
    with zcluster.connect(cluster) as client:
        return client.kv.increment("runs")


def run(jobs, *aliases):
    jobs.run(purge)
    return [jobs.client.jobs.enqueue(purge, alias).result(60) for alias in aliases]


def check_protection(jobs):
    from django.db import connection

    connection.cursor().execute("create table invoices as select 1 id union select 2")
    deleted, in_memory, undeclared = run(jobs, "default", "memory", "careless")
    assert deleted == 2
    assert "'memory'" in in_memory and '"TEST": {"NAME"' in in_memory
    assert "'careless'" in undeclared and "`databases`" in undeclared
    assert "locmem" in jobs.client.submit(mail_backend).result(60)
    assert jobs.client.submit(purge, "careless").result(60) == undeclared
    assert "no test database" in jobs.client.submit(purge_tenant, "default.db").result(60)
