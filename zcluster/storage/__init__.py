"""What a replica keeps on disk: a write-ahead log with group commit, checkpoints, and recovery from both.

This package makes batches of writes durable quickly and in order. In the durability mode `fsync`, it acknowledges a
batch only once the batch is synced. In every mode, recovery after a crash returns everything that was acknowledged, or
reports that something may be missing. The package implements no consensus protocol, and knows nothing of commands. An
`epoch` is the number by which the consensus engine orders its entries: a term or a ballot. The package never
reconstructs lost entries by itself, and never drops acknowledged data silently.

    disk             the only interface to the file system: `Disk` (protocol), `PosixDisk`
    record           the bytes of the log: frames, records, the sync watermark; the torn-tail rule
    wal              segment files: append, sync, roll, recycle, trim, read
    policy           what to write, when to sync, what to acknowledge (pure)
    writer           carries out the policy's decisions on the log, for the event loop
    log_reader       reads back entries that a replica has dropped from memory
    checkpoint       checkpoint files: write, read, verify, prune, ship, receive
    files            immutable files that services own, such as stream segments: write, read, delete
    recover          a data directory: `open_store` creates or opens it, and returns the recovered state
    chain            finds the segments that form the log
    replay           applies the records of those segments in order
    salvage          keeps the intact part of the log after damage, if a checkpoint covers the damaged part
    witness          evidence outside the data directory, which shows when the directory is an older copy
    divergence       the file which records that a replica's log has diverged from its peers' logs
    power_cut        leaves a dead replica's log as a power failure would
    backup_file      the format of a backup: a manifest, a checkpoint and its files

    open_store ──> Store.recovered ──> consensus, machines
        │
        └─ Store.wal ──> Writer <── WriteBatch(seq, …) ── replica          checkpoints/ <── BackgroundCheckpoint
                           └──> Completion(seq, error, …) ──> replica                   <── CheckpointReceiver

A node's directory, `data/<node>/`, holds `identity.json`, `wal/`, `checkpoints/` and `files/`.

The log consists of preallocated, recycled segments. A bad record in the unsynced end of the log begins a *torn tail*,
which recovery truncates. A bad record that is known to have been synced is *damage*. Recovery sets damaged files aside,
and the node neither votes nor campaigns until a leader has verified its log (`witness` has the exception for copied
clusters). If a checkpoint covers the damaged part, recovery skips that part.

The writer syncs in the event loop's thread. With buffered writes, a helper thread makes every sync; `policy` describes
the durability modes.

The file formats in outline (`wal`, `record` and `checkpoint` have the full layouts):

    wal/0000000007-00000000000000001234.wal    segment header (64) | frame | frame | … | zeros or old bytes
    wal/proof                                  the sync watermark: newest segment, synced up to, hard state
    frame                                      header (36) with the whole hard state, two checksums | records
    record                                     PUT, TRUNCATE, MARK
    checkpoints/<index>-<epoch>.ckpt           header with meta | blocks | footer, under one running checksum
    files/<label>-<size>-<crc>.dat             content | a running checksum for each page

Invariants.
1. A batch is acknowledged when it is as durable as the durability mode requires, never before, and in the order of
   `seq`.
2. In every mode, these are synced before they are acknowledged: the hard state, the incarnation, the repair flag,
   installed snapshots, and entries that do not come from clients (such as membership changes).
3. The hard state never regresses. Every frame carries a copy of it, and so does the watermark. Recovery uses the newest
   readable copy, but ignores the frames in a torn tail.
4. After a failed write or sync nothing is written, synced or acknowledged any more.
5. The state that recovery returns is durable, and a second recovery returns the same state.
6. Synced bytes that cannot be read are damage, which is reported and set aside. A torn tail is never mistaken for
   damage. Damage is mistaken for a torn tail only if neither a later frame nor the watermark proves the sync, as when a
   power cut has left the watermark stale.
7. The log is kept back to the older of two checkpoints; a gap between a checkpoint and the log is damage.
8. As long as the witness survives, an older copy of a replica's files is never mistaken for the current files.

Trade-offs. Every write carries 36 bytes of header, and each new hard state also syncs the watermark and its witness. In
return, no single damaged spot or lost file can erase the vote, or make an acknowledged batch disappear unnoticed. A
full segment is synced even in mode `none` (one sync per 8 MiB). So only the newest segment can be torn, or the newest
two with buffered writes. Checksums are crc32: they detect accidental corruption, but not tampering.
"""
