"""For pytest-django."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from django.db import connection
from django.test import Client

from orders.models import Order
from orders.tasks import Orders


@pytest.mark.zcluster(database="default", nodes=1)
def test_a_burst_leaves_its_jobs_waiting(zcluster_jobs, transactional_db):
    def request(_):
        with closing(connection):
            Client().post("/orders")

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(request, range(12)))
    assert len(zcluster_jobs.client.jobs.list("waiting")) == 12
    zcluster_jobs.run(Orders)
    assert zcluster_jobs.client.service("Orders").count().result(60) == 12


@pytest.mark.django_db(transaction=True)
@pytest.mark.zcluster(database="default", nodes=1)
def test_only_a_committed_order_is_confirmed(client, zcluster_jobs):
    zcluster_jobs.run("mysite.jobs")
    client.post("/orders")
    client.post("/orders", {"declined": "yes"})
    assert len(zcluster_jobs.wait()) == 1
    assert Order.objects.get().confirmations == 1


@pytest.mark.zcluster(database="default")
def test_the_database_must_be_asked_for(request):
    with pytest.raises(RuntimeError, match="django_db"):
        request.getfixturevalue("zcluster_jobs")
