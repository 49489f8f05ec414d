"""A client works during and after a test that fakes the clock or the files, or that resets `sys.modules`."""

import pytest

from tests.e2e.guest.fakes import FAKES


@pytest.mark.parametrize("library", FAKES)
def test_a_client_that_is_in_use_goes_on(run_program, library):
    run_program(f"""
        {FAKES[library]}
        import features, zcluster

        with zcluster.connect() as client:
            features.use_all(client)
            with fake():
                features.use_all(client)
            features.use_all(client)
    """)


def test_the_first_executor_works_while_the_platform_is_faked(run_program):
    run_program("""
        import os
        from unittest import mock
        from zcluster import Executor

        with mock.patch("sys.platform", "darwin"), Executor(os.environ["ZCLUSTER_NAME"]) as executor:
            assert executor.submit(abs, -1).result() == 1
    """)


def test_an_error_that_was_named_under_a_fake_stays_the_same_class(run_program):
    run_program(f"""
        {FAKES["patch.dict"]}
        import zcluster

        with fake():
            base = zcluster.Error
        assert issubclass(zcluster.WorkerDied, base)
        assert issubclass(zcluster.Timeout, base)
    """)


def test_modules_that_pyfakefs_has_overlooked_work_in_later_tests(run_program):
    """The third test caches the modules while they hold the fakes of the second, so the fourth patches none."""
    run_program(f"""
        {FAKES["pyfakefs"]}
        import zcluster

        for _ in range(3):
            with fake():
                zcluster.connect().close()
        zcluster.connect().close()
        with fake(), zcluster.connect() as client:
            client.kv.put("key", b"1")
    """)


def test_a_program_can_still_import_a_new_copy_of_a_library(run_program):
    run_program("""
        import sys, zcluster

        zcluster.connect().close()
        first = sys.modules.pop("queue")
        import queue

        assert queue is not first
    """)


def test_a_lock_is_renewed_while_the_clock_jumps_and_the_files_are_faked(run_program):
    run_program(f"""
        {FAKES["pyfakefs"]}
        import features, zcluster
        from freezegun import freeze_time
        from zcluster.coordination import Lock

        with freeze_time("2024-03-01") as clock, zcluster.LocalCluster(nodes=1, workers=0) as cluster:
            with fake(), cluster.connect() as client, Lock(client, "held", ttl=4):
                clock.tick(3600)
                client.kv.put("key", b"1")
                clock.move_to("1999-01-01")
                features.outlast_lease(client, 4)
    """)


def test_a_task_times_out_in_a_runner_whose_clock_is_frozen(run_program):
    run_program("""
        import time, zcluster

        def freeze():
            import freezegun

            freezegun.freeze_time("2024-03-01").start()

        with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
            client.submit(freeze).result()
            sleeping = client.options(timeout=0.1).submit(time.sleep, 30)
            assert isinstance(sleeping.exception(), zcluster.TaskTimeout)
    """)


def test_an_event_loop_renews_leases_again_after_a_freeze(run_program):
    run_program(f"""
        {FAKES["freezegun"]}
        import asyncio, features, zcluster

        async def main(client):
            with fake():
                await client.aio.kv.put("key", b"1")
            async with client.aio.lease(ttl=4) as lease:
                await asyncio.to_thread(features.outlast_lease, client, 4)
                assert lease.alive

        with zcluster.connect() as client:
            asyncio.run(main(client))
    """)


def test_a_job_after_a_frozen_future_has_the_real_time(run_program):
    run_program(f"""
        {FAKES["freezegun"]}
        import time, features, zcluster

        with zcluster.connect() as client:
            send_invoice = zcluster.job(features.send_invoice)
            with fake():
                client.jobs.enqueue(send_invoice, 1)
            assert client.jobs.enqueue(send_invoice, 2).info().enqueued_at <= time.time()
    """)


def test_a_job_takes_frozen_dates(run_program):
    run_program(f"""
        {FAKES["freezegun"]}
        import datetime, features, zcluster

        def enqueue(zone):
            moment = datetime.datetime.now(zone)
            job = client.jobs.enqueue(remind, moment, [moment.date()])
            assert job.info().args[1] == [moment.date().isoformat()]

        with zcluster.connect() as client:
            zones = [None, datetime.UTC, datetime.timezone(datetime.timedelta(hours=2))]
            with fake():
                remind = zcluster.job(features.remind)
                for zone in zones:
                    enqueue(zone)
            for zone in zones:
                enqueue(zone)
    """)


def test_portable_mode_takes_no_process_for_dead_in_a_fake_file_system(run_program, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_PLATFORM", "portable")
    run_program(f"""
        {FAKES["pyfakefs"]}
        import zcluster

        with fake(), zcluster.connect() as client:
            client.kv.put("key", b"1")
    """)


def test_a_cluster_is_neither_started_nor_half_closed_in_a_fake_file_system(run_program):
    run_program(f"""
        {FAKES["pyfakefs"]}
        import pytest, zcluster

        with zcluster.LocalCluster(nodes=1, workers=0) as cluster, fake():
            for call in (zcluster.LocalCluster, cluster.close, lambda: cluster.stop("n1")):
                with pytest.raises(zcluster.NotSupported, match="fs.pause"):
                    call()
        assert not cluster.directory.exists()
    """)
