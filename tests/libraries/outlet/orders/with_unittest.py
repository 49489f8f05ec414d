"""For `manage.py test`."""

import asyncio
from datetime import UTC, datetime

import psycopg
from django.db import connection
from django.tasks.signals import task_enqueued
from django.test import TestCase, TransactionTestCase
from msgspec.structs import replace

import zcluster
from orders.models import Order
from orders.tasks import confirm, remind
from orders.views import client
from zcluster.testing import jobs_under_test


class OrderTests(TransactionTestCase):
    def setUp(self):
        self.jobs = self.enterContext(jobs_under_test(database="default", nodes=1))

    def test_only_a_committed_order_is_confirmed(self):
        self.jobs.run("mysite.jobs")
        self.client.post("/orders")
        self.client.post("/orders", {"declined": "yes"})
        assert len(self.jobs.wait()) == 1
        assert Order.objects.get().confirmations == 1


class EnqueueTests(TransactionTestCase):
    """This runs before `OrderTests`, so that the tasks are known only as in a web process. It leaves waiting jobs."""

    def test_each_way_to_enqueue_a_task_gives_the_same_job(self):
        self.enterContext(jobs_under_test(database="default", nodes=1, workers=0))
        announced = []

        def note(task_result, **_):
            announced.append(task_result.id)

        task_enqueued.connect(note)
        views = client.jobs, client.jobs.options(connection=connection)
        later = confirm.using(queue_name="default", priority=-3, run_after=datetime(2100, 1, 1, tzinfo=UTC))
        for task in (confirm, remind, later):
            announced.clear()
            jobs = [task.enqueue((1, 2))]
            for view in views:
                jobs += [view.enqueue(task, (1, 2)), *view.enqueue_many(task, [((1, 2),)])]
            jobs += asyncio.run(enqueue_async(task, (1, 2)))
            assert announced == [job.id for job in jobs]
            for job in jobs:
                self.assertEqual(described(job), described(jobs[0]))
                assert task.get_result(job.id).task == task
        for view in views:
            # Before its first deploy, a plain task's name must lead to the same queue in every program.
            places = {"orders.tasks:confirm": ("default", 0), "remind": ("mail", 5)}
            places |= {"bill": ("mail", 3), "audit": ("default", 0)}
            for name, place in places.items():
                info = view.enqueue(name, 1).info()
                self.assertEqual((info.queue, info.priority), place)
            assert view.options(priority=1).enqueue(confirm, 1).info().priority == 1
            earlier = view.options(id="once").enqueue(remind.func, 1).info()
            assert view.options(id="once").enqueue("remind", 1).queue == earlier.queue == "default"
            for option in ("id", "unique", "key"):
                assert view.options(**{option: "named"}).enqueue("remind", 1).queue == "default"


async def enqueue_async(task, argument):
    async with await psycopg.AsyncConnection.connect(address()) as own:
        jobs = client.aio.jobs.options(connection=own)
        return [await jobs.enqueue(task, argument), *await jobs.enqueue_many(task, [(argument,)])]


def described(job):
    info = client.jobs.get(job.id).info(reveal=True)
    return replace(info, id="", enqueued_at=0, waiting_for="", metadata=info.metadata | {"enqueued_at": 0})


def address():
    return "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}".format_map(connection.settings_dict)


class TransactionTests(TestCase):
    def test_a_job_is_accepted_and_never_committed(self):
        jobs = self.enterContext(jobs_under_test(database="default", nodes=1, workers=0))
        self.client.post("/orders")
        assert Order.objects.count() == 1
        for name in ("orders.tasks:confirm", "remind"):
            with self.assertNumQueries(2):
                client.jobs.options(connection=connection, unique=name).enqueue(name, 1)
        assert jobs.wait() == []


class UnclosedClientTests(TransactionTestCase):
    """This runs last, just before Django drops its database."""

    def test_a_client_without_a_fixture_stays_open(self):
        type(self).kept = zcluster.connect(address())
        with self.kept.kv.watch("key") as changes:
            self.kept.kv.put("key", b"")
            changes.next(60)

    def test_the_schemas_of_earlier_tests_are_gone(self):
        with connection.cursor() as cursor:
            assert cursor.execute("select from pg_namespace where nspname ~ '^zcluster_test'").rowcount == 0
