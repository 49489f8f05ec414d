import asyncio
import os
import signal
import time

from django.db import connection
from django.dispatch import receiver
from django.tasks import task
from django.tasks.signals import task_finished, task_started
from django.utils import timezone, translation

import zcluster
from shop.models import Event


@task
def echo(*args, **kwargs):
    return args, kwargs


@zcluster.job(cron="30 2 1 1 *")
def close_the_year():
    """A schedule that is no task of Django's."""


@task
def note(text):
    Event.objects.create(text=text)


@task
async def count_events(text):
    return await Event.objects.filter(text=text).acount()


@task
def fail():
    raise LookupError("no such thing")


@task
def return_a_model():
    return Event()


@task(takes_context=True)
@zcluster.job(retries=2)
def succeed_on_attempt(context, attempt):
    if context.attempt < attempt:
        raise LookupError("not yet")
    result = context.task_result
    return [result.id, result.status, result.task.queue_name, result.task.priority, result.args]


@task(takes_context=True)
def die_once(context):
    if context.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@task
def enqueue_another():
    zcluster.current_job().sleep("pause", 0.01)
    return echo.enqueue("inner").id


@task(takes_context=True, queue_name="mail", priority=5)
def describe(context):
    task = context.task_result.task
    return [zcluster.current_job().queue, task.priority, zcluster.current_job().metadata.get("trace")]


@zcluster.job
def list_metadata():
    return list(zcluster.current_job().metadata)


@task(takes_context=True)
def label(context, code: str, count: int):
    return [code, count]


@task
def enqueue_children():
    run = zcluster.current_job()
    children = [
        run.enqueue("task", describe),
        run.options(queue="default", metadata={"trace": "own"}).enqueue("changed", describe.using(priority=7)),
        run.enqueue("named", "shop.tasks.work:describe"),
        run.enqueue("plain", list_metadata),
    ]
    return [children[0].id, *(child.result() for child in children)]


@task
def lose_connection():
    """Use the database, and leave its connection closed behind Django's back, as a database server does."""
    Event.objects.count()
    connection.connection.close()
    return os.getpid()


@task
def power(base, exponent):
    return base**exponent


@task
async def await_a_cancelled_task():
    other = asyncio.ensure_future(asyncio.sleep(60))
    other.cancel()
    await other


@task
@zcluster.job(timeout=2)
def hang():
    time.sleep(60)


@task
def switch_locale():
    before = [translation.get_language(), timezone.get_current_timezone_name()]
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return before


@receiver([task_started, task_finished])
def note_signal(sender, task_result, **kwargs):
    if task_result.task.name not in ("note", "lose_connection"):
        Event.objects.create(text=f"{task_result.id} {task_result.status} {sender.__name__}")
    if task_result.args == ["upset the receiver"]:
        raise RuntimeError("a broken receiver")
