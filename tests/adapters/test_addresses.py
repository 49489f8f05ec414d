"""Backend addresses are parsed, and invalid ones are refused with a reason. These tests need no backend."""

from __future__ import annotations

import pytest

import zcluster
from zcluster.adapters.etcd import attempts
from zcluster.adapters.etcd.address import parse
from zcluster.adapters.etcd.attempts import READ, REPEATABLE, WRITE, Attempts


def test_etcd_address_has_nodes_login_and_files() -> None:
    address = parse("etcd://ada:p%40ss@one:1,two,[::1]:3?ca=ca.pem")
    assert address.targets == ("one:1", "two:2379", "[::1]:3")
    assert (address.name, address.password, address.files) == ("ada", "p@ss", {"ca": "ca.pem"})
    assert "p@ss" not in address.shown


@pytest.mark.parametrize(
    "address",
    ["etcd://", "etcd://host:port", "etcd://host:0", "etcd://host/path", "etcd://host?tls=1", "etcd://host?cert=x",
     "redis://host", "://"],
)  # fmt: skip
def test_bad_address_is_refused_before_anything_is_opened(address: str) -> None:
    with pytest.raises(zcluster.InvalidInput):
        zcluster.connect(address)


def test_store_is_named_only_with_a_backend_that_has_none() -> None:
    with pytest.raises(zcluster.InvalidInput):
        zcluster.connect("default", kv="etcd://host")
    with pytest.raises(zcluster.InvalidInput):
        zcluster.connect("etcd://host", kv="etcd://host")


UNSENT = ("UNAVAILABLE", f"{attempts.UNREACHABLE}; last error: connection refused")
NO_LEADER = ("UNAVAILABLE", "etcdserver: no leader")
CUT = ("UNAVAILABLE", "Socket closed")
SLOW = ("UNAVAILABLE", "etcdserver: request timed out, possibly due to previous leader failure")
SILENT = ("DEADLINE_EXCEEDED", "Deadline Exceeded")


@pytest.mark.parametrize("answer", [UNSENT, NO_LEADER])
@pytest.mark.parametrize("kind", [READ, WRITE, REPEATABLE])
def test_request_that_never_began_is_sent_again(kind: int, answer: tuple[str, str]) -> None:
    assert Attempts(kind, 10, "host").failed(*answer, 1) > 0
    with pytest.raises(zcluster.Timeout if kind == READ else zcluster.NoQuorum):
        Attempts(kind, 10, "host").failed(*answer, 10)


@pytest.mark.parametrize("answer", [CUT, SLOW, SILENT])
def test_write_whose_answer_was_lost_is_never_sent_again(answer: tuple[str, str]) -> None:
    with pytest.raises(zcluster.Unknown):
        Attempts(WRITE, 10, "host").failed(*answer, 1)
    for kind in (READ, REPEATABLE):
        assert Attempts(kind, 10, "host").failed(*answer, 1) > 0


@pytest.mark.parametrize(
    ("detail", "error"),
    [
        ("etcdserver: requested lease not found", zcluster.LeaseExpired),
        ("etcdserver: mvcc: required revision has been compacted", zcluster.Compacted),
        ("etcdserver: too many operations in txn request", zcluster.TooLarge),
        ("etcdserver: request is too large", zcluster.TooLarge),
        ("SERVER: Received message larger than max (2097200 vs. 2097152)", zcluster.TooLarge),
        ("etcdserver: mvcc: database space exceeded", zcluster.Unknown),
        ("etcdserver: permission denied", zcluster.InvalidInput),
    ],
)
def test_refusal_has_the_error_of_a_cluster_of_ours(detail: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        Attempts(WRITE, 10, "host").failed("INVALID_ARGUMENT", detail, 1)
