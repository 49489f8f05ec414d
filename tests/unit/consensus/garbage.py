"""Hypothesis strategies for consensus messages with arbitrary field values."""

from __future__ import annotations

import msgspec
from hypothesis import strategies as st

from tests.unit.consensus.solo import SoloPaxos
from zcluster.base.types import Configuration, Entry, SnapshotMeta
from zcluster.consensus import api

ballot = st.builds(SoloPaxos.term, st.integers(0, 4), st.integers(0, 4))
number = st.one_of(st.integers(-2, 6), ballot, st.sampled_from([1 << 16, 1 << 62, (1 << 63) - 1, -(1 << 63)]))
replicas = st.lists(number, max_size=3).map(tuple)
configurations = st.builds(Configuration, replicas, replicas, number)
entry = st.builds(
    Entry,
    number,
    number,
    st.integers(0, 3),
    st.one_of(st.binary(max_size=4), configurations.map(msgspec.msgpack.encode)),
)
entries = st.lists(entry, max_size=3).map(tuple)
certificate = st.none() | st.tuples(number, number)
messages = st.one_of(
    st.builds(api.PreVoteRequest, number, number, number, certificate),
    st.builds(api.PreVoteReply, number, st.booleans()),
    st.builds(api.VoteRequest, number, number, number, certificate, st.booleans()),
    st.builds(api.VoteReply, number, st.booleans()),
    st.builds(api.AppendRequest, number, number, number, number, entries),
    st.builds(api.AppendReply, number, st.booleans(), number, number, number, number, st.booleans()),
    st.builds(api.Heartbeat, number, number, number, number, number, st.booleans(), number),
    st.builds(api.HeartbeatReply, number, number, st.booleans()),
    st.builds(api.InstallSnapshot, number, st.builds(SnapshotMeta, number, number, configurations, number)),
    st.builds(api.TimeoutNow, number),
    st.builds(api.TrialPrepare, number, number, number, certificate),
    st.builds(api.TrialPromise, number, st.booleans(), number, st.booleans()),
    st.builds(api.Prepare, number, number, number, number, certificate, number),
    st.builds(api.Promised, number, st.booleans(), number, number, entries, number, st.booleans()),
    st.builds(api.Accept, number, number, number, entries, number),
    st.builds(api.Accepted, number, number, number, number, st.booleans(), st.booleans()),
    st.builds(api.Rejected, number),
)
