"""One node's replica process.

    transport --> server --> loop --> replica --> consensus, machines     (inputs, pure from `loop` on)
    transport <-- server <-- loop <-- replica                             (effects)
                              |
                           storage (log writer, checkpoint thread)

    loop                the order of steps in a loop iteration; the server and the simulator both drive it
    replica             consensus and waiting requests
      effects           the actions that a replica asks the loop to carry out
      applier           applies committed entries, and replaces the state
      admin_requests    answers operators' requests
      requests          the requests of clients, and the queues in which they wait
      gathering         when a leader waits for more frames before it proposes an entry
      duty              `LeaderDuty`: leader-only work for a service; its subclasses are in `kv` and `streams`
      snapshots         checkpoints and digests of a frozen state
      histories         detects diverged logs, ignores the diverged peers, and decides when the replica must stop
      jumps             when a leader makes the revision jump after a rollback
      handover          when a leader transfers its leadership
      invariants        the checks that tests and the simulator run after every iteration
    server              the real environment: sockets, threads and the clock
      poller            sleeps between iterations
      watchdog          runs the loop during a slow disk sync
      disk_thread       runs disk jobs outside the loop's thread, also for the router and workers
      connections       all sockets of the process
      snapshot_transfer moves a checkpoint to a replica that is too far behind
      log_export        gives committed entries to an archive
      peers             addresses and deaths of peers, network faults
      observe           log lines, events, status
      tap               records messages and syncs for `zcluster messages`
      stage             holds elections, and takes the steps of a staged scenario
      meter             counters for metrics
      catch_up          notices followers that do not catch up, for the status
    files               writes, reads, repairs and deletes the files that services own
    start               builds a replica from a data directory
    features            the registered services and their leader-only work
    memory, memory_exit the default quota; how a replica ends when an allocation fails
    backup              exports the state of a cluster, and seeds a new cluster with it
    first_revision      the revision at which a restored or recovered cluster begins

These measures keep a replica responsive and its memory use small:
  * During a sync of over 15 ms a watchdog thread runs the loop, so a stalled log sync does not stop heartbeats.
    Other threads do the rest of the disk work, even for a log line.
  * Only the end of the log is in memory, about 8 MiB. A thread reads older entries back (`storage.log_reader`), and a
    follower that needs trimmed entries gets a checkpoint. While a leader sends a checkpoint, it keeps up to 512 MiB of
    the log that follows the checkpoint, so that the receiver can catch up under load.
  * A checkpoint is written in slices, from a state that was frozen in O(1). If no request waits for the checkpoint, it
    is throttled to 7 MB per second or to three times the log's growth, whichever is faster.
  * New writes wait while 16 MiB of the files that services own are not yet on disk. At 32 MiB the replica stops
    applying entries, and refuses writes with `Busy`.

This package does not start processes or run tasks.
"""
