"""The contract of a backend of `django.tasks`, with a real cluster and `zcluster jobs deploy` and `run`."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from django.core import checks
from django.tasks import TaskResultStatus, default_task_backend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist, TaskResultMismatch
from django.tasks.signals import task_enqueued
from django.test import SimpleTestCase, TransactionTestCase, override_settings
from django.utils import timezone

import zcluster
from shop.models import Event, Order
from shop.tasks import work
from zcluster.django import backend

ZCLUSTER = [sys.executable, "-m", "zcluster", "--quiet"]
BACKEND = "zcluster.django.JobsBackend"
PATIENCE_S = 120


def command(*words):
    subprocess.run([*ZCLUSTER, *words], check=True, timeout=PATIENCE_S)


def setUpModule():
    global client
    command("up", "--nodes=1")  # one worker, so that consecutive tasks share a process
    client = zcluster.connect()


def tearDownModule():
    client.close()
    command("--yes", "down", "--purge")


def finished(result):
    client.jobs.get(result.id).wait(PATIENCE_S)
    result.refresh()
    return result


def signals_of(result):
    texts = Event.objects.filter(text__startswith=result.id).order_by("pk").values_list("text", flat=True)
    return [text.removeprefix(f"{result.id} ") for text in texts]


class WithoutRunner(SimpleTestCase):
    def test_waiting_task_has_its_options_and_can_be_cancelled(self):
        enqueued, later = [], timezone.now() + timedelta(days=1)

        def receive(sender, task_result, **kwargs):
            enqueued.append(task_result.id)

        task_enqueued.connect(receive)
        result = work.echo.using(queue_name="mail", priority=-7, run_after=later).enqueue(
            (1, 2), a=b"text", b=TaskResultStatus.READY
        )
        assert enqueued == [result.id]
        stored = work.echo.get_result(result.id)
        assert (stored.task, stored.args, stored.kwargs) == (result.task, [[1, 2]], {"a": "text", "b": "READY"})
        assert stored.enqueued_at == result.enqueued_at
        assert (stored.status, stored.attempts, stored.started_at) == (TaskResultStatus.READY, 0, None)
        with self.assertRaises(TaskResultMismatch):
            work.fail.get_result(result.id)
        with override_settings(USE_TZ=False):
            assert work.echo.get_result(result.id).task.run_after == timezone.make_naive(later)
        assert client.jobs.get(result.id).cancel()
        stored.refresh()
        assert (stored.status, stored.errors[-1].exception_class) == (TaskResultStatus.FAILED, zcluster.JobCancelled)

    def test_bad_input_is_refused(self):
        before = len(client.jobs.list())
        with self.assertRaises(TypeError):
            work.echo.enqueue(timezone.now())
        with self.assertRaises(InvalidTask):
            work.echo.using(queue_name="other")
        assert len(client.jobs.list()) == before
        foreign = client.jobs.options(delay=3600).enqueue("not.django:function")
        for result_id in ("unknown", "", "a/b", "\0", "x" * 1000, None, 7, foreign.id):
            with self.assertRaises(TaskResultDoesNotExist):
                default_task_backend.get_result(result_id)

    def test_system_check_finds_bad_settings_and_needs_no_cluster(self):
        with override_settings(TASKS={"default": {"BACKEND": BACKEND, "OPTIONS": {"CLUSTER": "missing"}}}):
            assert checks.run_checks() == []
            with self.assertRaises(zcluster.NotRunning):
                work.echo.enqueue()
        with override_settings(TASKS={"default": {"BACKEND": BACKEND, "QUEUES": ["a/b"], "OPTIONS": {"NAME": ""}}}):
            assert [message.id for message in checks.run_checks()] == ["zcluster.E001", "zcluster.E002"]

    def test_threads_share_one_client(self):
        tomorrow = work.echo.using(run_after=timezone.now() + timedelta(days=1))
        with ThreadPoolExecutor(4) as threads:
            assert len({result.id for result in threads.map(tomorrow.enqueue, range(8))}) == 8
        assert len(backend._clients) == 1


class InTheForeground(TransactionTestCase):
    def test_tasks_start_by_priority_and_not_before_their_time(self):
        soon = timezone.now() + timedelta(seconds=0.5)
        results = [work.note.using(priority=priority).enqueue(str(priority)) for priority in (-100, 0, 100)]
        delayed = work.echo.using(run_after=soon).enqueue()
        with subprocess.Popen([*ZCLUSTER, "jobs", "run", "mysite.jobs"]) as runner:
            try:
                assert all(finished(result).is_finished for result in results)
                assert finished(delayed).started_at >= soon
                again = timezone.now() + timedelta(seconds=0.5)
                assert finished(work.echo.using(run_after=again).enqueue()).started_at >= again
            finally:
                runner.send_signal(signal.SIGTERM)
        assert [event.text for event in Event.objects.order_by("pk") if len(event.text) < 5] == ["100", "0", "-100"]


class Deployed(TransactionTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        command("jobs", "deploy", "mysite.jobs")
        cls.addClassCleanup(command, "jobs", "undeploy", "mysite.jobs")

    def test_argument_from_the_shell_follows_the_annotation(self):
        command("jobs", "enqueue", "shop.tasks.work:label", "12345", "3", "--id", "label")
        assert client.jobs.get("label").result(PATIENCE_S) == ["12345", 3]

    def test_task_is_a_child_with_its_own_options(self):
        child_id, *results = finished(work.enqueue_children.enqueue()).return_value
        assert results == [["mail", 5, None], ["default", 7, "own"], ["mail", 5, None], []]
        assert work.describe.get_result(child_id).return_value == results[0]
        traced = client.jobs.options(metadata={"trace": "t1"}).enqueue("shop.tasks.work:enqueue_children")
        assert traced.result(PATIENCE_S)[1:] == [["mail", 5, "t1"], results[1], ["mail", 5, "t1"], ["trace"]]

    def test_schedule_of_a_plain_job_function_is_served(self):
        schedules = [schedule.function for queue in client.jobs.queues() for schedule in queue.schedules]
        assert "shop.tasks.work:close_the_year" in schedules
        assert client.jobs.enqueue(work.close_the_year).wait(PATIENCE_S).state == "done"

    def test_result_and_signals_of_a_success(self):
        result = finished(work.echo.enqueue("upset the receiver", function=1, timeout=2))
        assert result.return_value == [["upset the receiver"], {"function": 1, "timeout": 2}]
        assert (result.status, result.attempts, result.errors) == (TaskResultStatus.SUCCESSFUL, 1, [])
        assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
        assert signals_of(result) == ["RUNNING JobsBackend", "SUCCESSFUL JobsBackend"]

    def test_result_and_signals_of_a_failure(self):
        result = finished(work.fail.enqueue())
        (error,) = result.errors
        assert (result.status, error.exception_class) == (TaskResultStatus.FAILED, LookupError)
        assert 'raise LookupError("no such thing")' in error.traceback
        assert signals_of(result) == ["RUNNING JobsBackend", "FAILED JobsBackend"]
        assert finished(work.return_a_model.enqueue()).errors[0].exception_class is TypeError

    def test_context_and_retries(self):
        result = finished(work.succeed_on_attempt.using(queue_name="mail", priority=3).enqueue(3))
        assert result.return_value == [result.id, "RUNNING", "mail", 3, [3]]
        assert result.attempts == 3
        assert [error.exception_class for error in result.errors] == [LookupError, LookupError]
        assert result.started_at < result.last_attempted_at
        assert signals_of(result)[1::2] == ["READY JobsBackend", "READY JobsBackend", "SUCCESSFUL JobsBackend"]

    def test_last_signal_has_the_stored_status(self):
        for result in (work.power.enqueue(2, 100), work.await_a_cancelled_task.enqueue()):
            assert finished(result).status == TaskResultStatus.FAILED
            assert signals_of(result) == ["RUNNING JobsBackend", "FAILED JobsBackend"]

    def test_timeout_is_announced_once(self):
        result = finished(work.hang.enqueue())
        deadline = time.monotonic() + PATIENCE_S
        while len(signals_of(result)) < 2 and time.monotonic() < deadline:
            time.sleep(0.05)
        assert signals_of(result) == ["RUNNING JobsBackend", "FAILED JobsBackend"]

    def test_language_and_time_zone_do_not_reach_the_next_task(self):
        for _ in range(2):
            assert finished(work.switch_locale.enqueue()).return_value == ["en-us", "Europe/Berlin"]

    def test_killed_task_runs_again(self):
        result = finished(work.die_once.enqueue())
        assert (result.status, result.attempts) == (TaskResultStatus.SUCCESSFUL, 2)

    def test_task_can_sleep_and_enqueue(self):
        outer = finished(work.enqueue_another.enqueue())
        assert finished(work.echo.get_result(outer.return_value)).return_value == [["inner"], {}]
        assert "FAILED JobsBackend" not in signals_of(outer)

    def test_lost_database_connection_is_replaced(self):
        pids = [finished(work.lose_connection.enqueue()).return_value for _ in range(2)]
        assert pids[0] == pids[1]

    async def test_async_calls_and_tasks(self):
        await Event.objects.acreate(text="counted")
        result = await work.count_events.aenqueue("counted")
        await (await client.aio.jobs.get(result.id)).wait(PATIENCE_S)
        await result.arefresh()
        assert result.return_value == 1

    def test_view_enqueues_only_when_its_transaction_commits(self):
        self.client.post("/orders", {"fail": ""})
        self.client.post("/orders")
        (job,) = client.jobs.list(function="shop.views:confirm")
        assert (job.queue, job.result(PATIENCE_S)) == ("mail", 1)
        assert Order.objects.get().confirmed

    def test_task_can_be_enqueued_by_its_name_as_a_schedule_does(self):
        job = client.jobs.enqueue("shop.tasks.work:echo", 1)
        assert finished(work.echo.get_result(job.id)).return_value == [[1], {}]

    def test_task_that_is_not_deployed_holds_up_no_other(self):
        waiting = client.jobs.enqueue("shop.tasks.work:renamed")
        assert finished(work.echo.enqueue()).status == TaskResultStatus.SUCCESSFUL
        assert waiting.cancel()
