"""Continuous backup: keep backups and the log after them in a directory or in S3, and restore any moment from there.

    format                  the names and bytes of an archive's objects
    target, directory, s3   where the objects are kept
    place, s3_failures      the server and the variables of an archive in S3, and why a request failed
    history, reading        what an archive holds, and its checked objects
    replay, verification    the state at one moment, and the check of all moments
    changes                 every change of the keys with a prefix
    archiver, host          the loop that writes an archive, and what that loop needs from its machine
    source, writes          the cluster's committed entries, and which of them are writes
    writer, ledger          writing a history's logs and head, and the proof that this cluster may continue it
    uploads, pace           overlapping uploads, and the limits on other requests
    bases, retention        when a base backup is added, and what is deleted
    healing, audit          when and how lost or damaged objects are found
    inventory, repair       what each object should look like, and removing lost objects from the head

A *history* is one cluster's part of an archive. It consists of *bases* (full backups), *logs* (files of committed
entries), and a *head*, which lists the objects that must exist.

One supervised process writes the archive, and no commit waits for it. Logs are chained by hash, and the head lists
them, so a kill at any step is harmless and a lost object is noticed. A history has only one writer. Replaying the logs
rebuilds the stream segments, so segments are uploaded only as part of bases. Each format has a sample in tests/data,
which every later release must be able to restore.

Only committed entries are archived. Consensus and the write path know nothing of an archive. `admin.restoring`
creates a cluster from a replayed state, or puts some keys of that state into a running cluster.
"""
