"""Limits that change through the log: the same results on every replica, in every replay and after every checkpoint."""

from __future__ import annotations

import json

import msgspec
import pytest

from zcluster import config
from zcluster.base import wire
from zcluster.config import ClusterSpec, NodeSpec, Settings
from zcluster.machines.kv.limits import LoggedLimits
from zcluster.node.features import machine_for
from zcluster.node.start import new_machine

SMALL = Settings(key_bytes_max=16, value_bytes_max=1024, transaction_ops_max=1, leases_max=1, lease_keys_max=1)
TWO_PUTS = wire.encode([[], [[wire.OP_PUT, "a", b""], [wire.OP_PUT, "b", b""]], []])


def run(machine, *ops):
    """Apply operations in one frame of a new session, and return their results."""
    nonce = machine.index + 1
    session = apply(machine, wire.encode([nonce, 0, 0, [[wire.OP_REGISTER]]]))[0]
    return apply(machine, wire.encode([session, 1, 0, ops]))


def apply(machine, frame):
    return wire.decode(machine.apply(machine.index + 1, 0, [frame])[0])


def set_limits(machine, settings):
    return apply(machine, wire.leader_frame([[wire.OP_LIMITS, *LoggedLimits.of(settings)]]))


def upgraded(settings, version=wire.VERSION):
    machine = machine_for(settings)
    machine.upgrade(version)
    return machine


@pytest.mark.parametrize(
    ("setting", "op"),
    [
        ("key_bytes_max", [wire.OP_PUT, "k" * 17, b""]),
        ("value_bytes_max", [wire.OP_PUT, "k", bytes(1025)]),
        ("transaction_ops_max", [wire.OP_TRANSACT, TWO_PUTS]),
        ("leases_max", [wire.OP_GRANT, 2, 1000]),
        ("lease_keys_max", [wire.OP_PUT_LEASE, "second", b"", 1]),
        ("ttl_keys_max", [wire.OP_PUT_TTL, "second", b"", 1000]),
    ],
)
def test_a_raised_limit_holds_from_its_entry_on_and_in_checkpoints(setting, op):
    machine = upgraded(SMALL)
    small = msgspec.structs.replace(SMALL, ttl_keys_max=1)
    set_limits(machine, small)
    run(machine, [wire.OP_GRANT, 1, 1000], [wire.OP_PUT_LEASE, "leased", b"", 1], [wire.OP_PUT_TTL, "ttl", b"", 1000])
    [(_, text)] = run(machine, op)
    assert text.endswith(f"zcluster config set {setting} N")

    before = machine.state_hash()
    set_limits(machine, msgspec.structs.replace(small, **{setting: 2 * getattr(small, setting)}))
    assert machine.state_hash() != before
    restored = machine_for(SMALL)
    restored.restore(machine.capture().chunks())
    assert restored.state_hash() == machine.state_hash()
    [result] = run(machine, op)
    assert run(restored, op) == [result] and "config set" not in str(result)


def test_a_lower_sessions_max_evicts_at_the_next_registration():
    machine = upgraded(Settings())
    for _ in range(20):
        run(machine, [wire.OP_GET, "k"])
    set_limits(machine, Settings(sessions_max=16))
    run(machine, [wire.OP_GET, "k"])
    assert len(machine.sessions) == 16


def test_version_5_keeps_its_limits_and_its_texts():
    machine = upgraded(SMALL, 5)
    assert set_limits(machine, Settings())["code"] == wire.E_BAD_REQUEST
    puts = [[wire.OP_PUT_TTL, key, b"", 1000] for key in "ab"]
    refusal = [wire.E_LIMIT, "there are 1 keys with a ttl; leases_max, a setting, allows no more"]
    assert run(machine, *puts) == [1, refusal]
    machine.upgrade(6)
    assert run(machine, *puts) == [2, 3]


@pytest.mark.parametrize("numbers", [[], [1] * 6, [0] + [1] * 6, [1] * 6 + [-1], [True] * 7, [1 << 60] * 7])
def test_malformed_limits_change_nothing(numbers):
    machine = upgraded(SMALL)
    [(code, _)] = apply(machine, wire.leader_frame([[wire.OP_LIMITS, *numbers]]))
    assert code == wire.E_BAD_ARGUMENTS and machine.kv.logged_limits == LoggedLimits.of(SMALL)


def test_every_release_replays_the_log_under_the_first_limits(tmp_path):
    spec = ClusterSpec(
        format=config.FORMAT,
        name="c",
        cluster_id="id",
        settings=SMALL,
        nodes=(NodeSpec("n1", 1),),
        socket_directory="",
        directory=str(tmp_path),
    )
    for leases_max in (5, 7):
        config.save_spec(spec.with_settings(msgspec.structs.replace(SMALL, leases_max=leases_max)))
        spec = config.load_spec(tmp_path)
        assert spec.settings.leases_max == leases_max
        assert new_machine(spec).kv.logged_limits.leases_max == 1
        assert json.loads((tmp_path / "cluster.json").read_text())["settings"]["leases_max"] == 1
