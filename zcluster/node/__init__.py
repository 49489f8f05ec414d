"""One node's replica process.

    transport --> server --> replica --> consensus, machines     (inputs, pure from `replica` on)
    transport <-- server <-- replica                             (effects)
                     |
                  storage (log writer, checkpoint thread)

    replica             consensus, the machine and waiting requests; pure, so the simulator runs it too
      requests          the requests of clients, and the queues in which they wait
      gathering         when a leader waits for more frames before it proposes an entry
      duty              `LeaderDuty`: a leader's work for a service; `kv` holds the store's duties
      snapshots         checkpoints and digests of a frozen state
      handover          when a leader gives its leadership away
    server              the only event loop
      watchdog          runs it while a sync of the disk takes long
      disk_thread       runs disk jobs beside it
      connections       all its sockets
      snapshot_transfer moves a checkpoint to a replica that is too far behind
      log_export        gives committed entries to an archive
      peers             addresses and deaths of peers, network faults
      observe           log lines, events, status
      meter             counters for metrics
      catch_up          notices followers that do not catch up, for the status
    files               writes, reads, repairs and deletes the files that services own
    start               from a data directory to a replica
    features            the registered services and their duties
    memory, memory_exit the default quota; how a replica ends when an allocation fails
    backup              takes the state out of a cluster, and seeds a new cluster with it
    first_revision      the revision at which such a cluster begins

Not here: starting processes, and tasks.
"""
