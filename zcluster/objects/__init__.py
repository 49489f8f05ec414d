"""Replicated objects: a plain Python class whose calls are linearizable for all programs. See docs/streams.md.

An object is a fold over a stream. A call is appended as a record, and each program applies the records in order to a
copy of its own. The cluster's replicas therefore run no user code. A snapshot in the store lets a new copy skip the old
records.

The order of the stream is the linearization order. Calls carry checksums of the state, with which the copies detect
that they have diverged. All of this is client code on streams and keys, so it also runs on the adapters.

    definition   what a class declares: `@reads`, `version`, `migrate`, `previous_class`
    digest       a checksum of a state that is the same in every process
    formats      the records and the head of a snapshot, as they are stored
    interrupts   telling a method's own exceptions from local ones, such as signals or a lack of memory
    methods      running one method, and copying its result
    reading      keeping reads from changing a large state
    fold         one copy: applying records, and detecting divergence                     no I/O
    storage      the object's stream and keys: snapshots, trimming and deletion
    versions     loading a copy, and moving the object to a newer class
    rebuilding   replaying from the snapshot again: to verify a new snapshot, to repair, and to withdraw a call
    caller       the calls of one program's threads
    handle       `Replicated`, the proxy with the class's methods
"""

from zcluster.errors import Diverged
from zcluster.objects.definition import reads
from zcluster.objects.handle import Replicated, delete, repair, snapshot

__all__ = ["Diverged", "Replicated", "delete", "reads", "repair", "snapshot"]
