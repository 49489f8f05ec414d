"""The clients and handles that a cluster stores follow its data to a restored cluster."""

from __future__ import annotations

import pickle
from pathlib import Path

import pytest

import zcluster
from tests.polling import until
from zcluster.coordination import Dict

pytestmark = pytest.mark.medium

SAMPLE = Path(__file__).parents[2] / "data" / "handles-with-home.pickle"
"""The value that `handles` gave on a cluster in /var/tmp/zcluster/shop, as a `Dict` has stored it."""


def release(client, key):
    client.kv.increment(key)


@zcluster.job(retries=1, backoff=0.01)
def book():
    run = zcluster.current_job()
    run.undo("booking", release, run.client, "released")
    run.receive("answer")
    raise ValueError("declined")  # the retry registers the compensation again


def handles(client):
    job = client.jobs.options(id="payment").enqueue("shop:pay")
    for _ in range(3):
        client.kv.get("written", consistency="cached")  # its copy must not be stored with `kv`
    parts = {"kv": client.kv, "jobs": client.jobs.options(id="payment"), "service": client.service("Shop")}
    return {"client": client, "stream": client.stream("orders"), "job": job, **parts}


def assert_lead_to(stored, client):
    stored["client"].kv.increment("written")
    stored["kv"].increment("written")
    stored["stream"].append(b"order")
    assert stored["kv"].get("written", consistency="cached") == b"2"
    assert client.kv.get("written") == b"2" and client.stream("orders").info().end == 1
    assert stored["job"] == stored["jobs"].enqueue("shop:pay") == client.jobs.options(id="payment").enqueue("shop:pay")
    assert stored["service"].__service__.backend == client.service("Shop").__service__.backend


def test_a_restored_cluster_leaves_the_original_alone(tmp_path):
    with (
        zcluster.LocalCluster(nodes=1, workers=1) as original,
        zcluster.LocalCluster(nodes=1, workers=0) as other,
        original.connect() as client,
        other.connect() as of_other,
    ):
        Dict(client, "kept")["all"] = handles(client) | {"other": of_other, "text": str(original.directory)}
        with client.jobs.run(book):
            job = client.jobs.enqueue(book)
            until(lambda: job.info().waiting_for and "answer" in job.info().waiting_for)
        original.backup(tmp_path / "backup")

        with zcluster.LocalCluster(restore=tmp_path / "backup", workers=1) as drill, drill.connect() as restored:
            stored = Dict(restored, "kept")["all"]
            assert_lead_to(stored, restored)
            stored["other"].kv.put("elsewhere", b"1")
            assert of_other.kv.get("elsewhere") == b"1"
            assert stored["text"] == str(original.directory)
            with restored.jobs.run(book):
                restored.jobs.get(job.id).send("answer", None)
                assert restored.jobs.get(job.id).wait().state == "failed"
            assert restored.kv.get("released") == b"1"

        assert client.kv.get("written") is None and client.kv.get("released") is None
        assert not client.stream("orders").info().exists
        data = client.kv.get('zcluster/dict/kept/"all"')
        assert pickle.loads(data)["client"].address == client.address  # so release 0.12.0 skips the home too
        assert b"cloudpickle" not in data  # bytecode would tie the value to this version of Python


def test_the_sample_opens_although_its_cluster_is_gone():
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        client.kv.put('zcluster/dict/kept/"all"', SAMPLE.read_bytes())
        assert_lead_to(Dict(client, "kept")["all"], client)
