"""Continuous backup: keep backups and the log after them in a directory or in S3, and restore any moment from there.

    format                  the names and bytes of an archive's objects
    target, directory, s3   where the objects are kept
    place, s3_failures      the server and the variables of an archive in S3, and why a request failed
    history, reading        what an archive holds, and its checked objects
    replay, verification    the state at one moment, and the check of all moments
    changes                 every change of the keys with a prefix
    archiver, host          the loop that writes an archive, and what it needs of its machine
    source, writes          the cluster's committed entries, and which of them are writes
    writer, ledger          a history's logs and head, and the proof that this directory may continue it
    uploads, pace           overlapping uploads, and the limits on other requests
    bases, retention        when a base is added, and what is deleted
    healing, audit          when and how lost or damaged objects are found
    inventory, repair       what each object should look like, and the head without the lost ones

One supervised process writes the archive, and no commit waits for it. Logs are chained by hash, and the head names what
must exist, so a kill at any step is harmless and a loss is noticed. A history has one writer. A replay rebuilds the
stream segments, which are therefore shipped only in bases. Each format has a sample in tests/data, which every later
release must restore.

Only committed entries are archived. Consensus and the write path know nothing of an archive. `admin.restoring`
makes a cluster of a replayed state, or puts some of its keys into a running one.
"""
