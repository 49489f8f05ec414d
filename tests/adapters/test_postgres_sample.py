"""New code opens each version of the schema that a release has stored. `postgres_sample` writes the samples."""

from __future__ import annotations

import pytest

from tests.adapters import postgres_sample
from tests.adapters.moved_data import DAY_S, Tally
from tests.adapters.postgres_sample import LONG_KEY, SCHEMA, host_client, sample_path
from tests.adapters.postgres_server import new_schema
from zcluster.objects import Replicated

VERSIONS = [1, 2]


def test_the_present_version_has_a_sample(postgres):
    from zcluster.adapters.postgres.schema import VERSION

    assert list(range(1, VERSION + 1)) == VERSIONS


@pytest.mark.parametrize("version", VERSIONS)
def test_a_stored_schema_opens_whole_and_goes_on(postgres, version):
    name = new_schema()
    postgres.execute(sample_path(version).read_text().replace(SCHEMA, name))
    postgres.execute(  # as if the sample were a day old
        f"update {name}.keys set expires_ms = {name}.now_ms() + ttl_ms - %s where ttl_ms is not null", DAY_S * 1000
    )
    with host_client(postgres.address(name)) as client:
        values = {key: value for key, value in client.kv.list("").items() if not key.startswith("zcluster/")}
        assert values == {"größe/\0": bytes(range(256)), LONG_KEY: b"", "session": b"ada", "trials": b"1"}
        assert round(client.kv.ttl("session") / DAY_S) == 19
        assert client.kv.get("größe/\0", meta=True).revision == 1

        orders = client.stream("orders")
        assert (orders.info().first, orders.info().max_bytes, orders.info().until_consumed) == (0, 1 << 20, True)
        assert orders.append(b"4") == 4
        with orders.group("billing") as group:
            records = [(record.offset, record.key, record.value) for record in group.next(60)]
        assert records == [(1, None, b"1"), (2, "eve", b"2"), (3, None, b"3"), (4, None, b"4")]
        assert Replicated(client, "tally", Tally).add(4) == 7

        with client.jobs.run(postgres_sample, skip_delays=True):
            assert [client.jobs.get(job).result(60) for job in ("double", "trial")] == [42, "paid"]
            if version >= 2:
                assert client.jobs.get("undrained").result(60) == 8
        assert client.kv.get("trials") == b"1"
