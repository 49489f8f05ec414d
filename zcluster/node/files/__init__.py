"""Writes, reads, checks, repairs and deletes the files that services own (see `zcluster.base.owned_files`).

    created by an entry --> unwritten, read from memory --> durable --> dropped --> deleted by a sweep
                                                            |     ^
                                        missing or damaged  v     |  written again
                                                        fetched from a peer

An owned file, such as a stream segment, never changes, and its name includes its checksum. So a node can repair a file
with a copy from any peer. A state or a checkpoint *names* the files that it refers to.

Rules:
1. A checkpoint is written only when the files that it names are durable (`Replica`), and a received checkpoint is
   installed only when its files have been fetched. As an exception, a file is left to a later repair if a peer's copy
   is damaged and no other peer sends it. Files created after the checkpoint are recreated from the log.
2. A file is deleted only when no state, checkpoint, transfer or backup names it.
3. A missing or damaged file is never treated as empty. Its readers wait for the repair, or get an error.

    keeper      `NodeFiles`, which the loop calls; start here
    sweeper     deletes files
    checks      reads whole files, for `verify` and in the background
    checkpoint_check    verifies the newest checkpoint when the replica suspects damage
    repairs     answers readers, and replaces damaged files; fetches the files of a received checkpoint
    fetch       decides which piece of which file to request next, and from which peer
    local       this node's files: the directory, and the two threads that write and read it
    effects     the replica's side: unwritten files, and requests to read

The whole package is pure and runs in the event loop, both in the server and in the simulator. The loop supplies the
clock, the threads and the sockets. `storage.files` reads and writes the files' bytes.
"""
