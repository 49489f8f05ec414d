"""The life of owned files on one node: write, read, check, repair and delete them (see `zcluster.base.owned_files`).

    created by an entry --> unwritten, read from memory --> durable --> dropped --> deleted by a sweep
                                                            |     ^
                                        missing or damaged  v     |  written again
                                                        fetched from a peer

An owned file, such as a stream segment, never changes, and its name includes its checksum. So a node can repair one
from any peer.

Rules:
1. A checkpoint is written only when the files that it names are durable (`Replica`), and a received one is installed
   only when its files have been fetched. Later files are made again from the log.
2. A file is deleted only when no state, checkpoint, transfer or backup names it.
3. A file that is missing or damaged is never taken for empty. Its readers wait for the repair, or get an error.

    keeper      `NodeFiles`, which the loop calls; start here
    sweeper     deletes files
    checks      reads whole files, for `verify` and in the background
    checkpoint_check    reads the newest checkpoint when the replica doubts it
    repairs     answers readers, and replaces damaged files; gathers the files of a received checkpoint
    fetch       which piece of which file to ask for next, and whom
    local       this node's files: the directory, and the two threads that write and read it
    effects     the replica's side: unwritten files, and requests to read

All of it is pure and runs in the event loop, in the server and in the simulator alike. The loop supplies the clock, the
threads and the sockets. The files' bytes are in `storage.files`.
"""
