"""One node's replica process.

    transport --> server --> loop --> replica --> consensus, machines     (inputs, pure from `loop` on)
    transport <-- server <-- loop <-- replica                             (effects)
                              |
                           storage (log writer, checkpoint thread)

    loop                the order of a turn; the server and the simulator both drive it
    replica             consensus and waiting requests
      effects           what a replica asks of the world
      applier           applies committed entries, and replaces the state
      admin_requests    answers operators' requests
      requests          the requests of clients, and the queues in which they wait
      gathering         when a leader waits for more frames before it proposes an entry
      duty              `LeaderDuty`: a leader's work for a service; `kv` and `streams` hold the duties
      snapshots         checkpoints and digests of a frozen state
      histories         ignores peers that have applied other entries, and says when to stop for that
      handover          when a leader gives its leadership away
      invariants        the checks that tests and the simulator run after every turn
    server              the real world: sockets, threads and the clock
      poller            sleeps between turns
      watchdog          runs the loop while a sync of the disk takes long
      disk_thread       runs disk jobs beside it
      connections       all its sockets
      snapshot_transfer moves a checkpoint to a replica that is too far behind
      log_export        gives committed entries to an archive
      peers             addresses and deaths of peers, network faults
      observe           log lines, events, status
      tap               notes messages and syncs during a recording
      meter             counters for metrics
      catch_up          notices followers that do not catch up, for the status
    files               writes, reads, repairs and deletes the files that services own
    start               from a data directory to a replica
    features            the registered services and their duties
    memory, memory_exit the default quota; how a replica ends when an allocation fails
    backup              takes the state out of a cluster, and seeds a new cluster with it
    first_revision      the revision at which such a cluster begins

How a replica stays responsive, and its memory small:
  * During a sync of over 15 ms a watchdog thread runs the loop, so a stalled disk never stops heartbeats.
  * Only the end of the log is in memory, about 8 MiB. A thread reads older entries back (`storage.log_reader`), and a
    follower that needs trimmed ones gets a checkpoint. A leader keeps up to 512 MiB of log after a checkpoint that it
    is sending, so that the receiver can catch up under load.
  * A checkpoint is written in slices, from a state that was frozen in O(1). One that no request waits for is throttled
    to 7 MB per second or three times the log's growth.
  * New writes wait while 16 MiB of owned files are not written yet. At 32 MiB nothing is applied, and writes get
    `Busy`.

Not here: starting processes, and tasks.
"""
