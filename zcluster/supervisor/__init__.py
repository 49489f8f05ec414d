"""The supervisor: keeps one cluster's processes in their desired state (up, down or paused) and number.

    up / LocalCluster                       a user's process, which may exit at any time
      └─ supervisor                         has its own session; one per cluster (flock on <cluster>/lock)
           ├─ n1        replica ┐           each child leads a session and a process group of its own;
           ├─ n1.w1     worker  ┘ node n1   a node is its replica and its workers: killed, paused and stopped together
           ├─ n2, n2.w1         node n2
           ├─ router    tasks               always restarted, whatever has killed it
           └─ jobs.1    a job runner        always restarted too; one for each deployment

If the supervisor is killed, the next supervisor adopts its children. When the owner of a private cluster exits, the
supervisor leaves no process or file behind. A new supervisor forks its first children where it can (`system.forking`),
and starts all others with `python -m`. What the children do is described in `node`, `tasks` and `jobs`.

    main         one loop over pidfds, the control socket and timers
    handlers     what each request does
    logs         the event log, and the rotation of all logs
    requests     the supervisor's end of the control socket
    reconcile    brings the nodes and workers to the desired counts, step by step, and reports to the waiting clients
    deploy       replaces a job runner once its successor has imported the new code
    settings     pure: applies a changed setting, and lists the processes that must restart for it
    children     starts, adopts, stops and reaps the processes, and records their desired state
    archiving    the archiver's credentials, and its part in a shutdown
    interpreters the Python that a job runner uses, and whether its next start will use a different Python
    oom          evidence that a dead child had run out of memory
    plan         pure: the next steps from the current nodes to the desired ones
    restart      pure: what a child's death means, and when the child is restarted

To see it at work, follow `zcluster scale 5`:

    1. cli/lifecycle/scale     parses the command
    2. admin/cluster           `Cluster.scale`
    3. admin/access            `Control.call`: sends the request, and receives progress messages and the reply
    4. supervisor/requests     `Requests.take`
    5. supervisor/handlers     `RequestHandlers.scale`, called from the loop iteration `Supervisor.turn`
    6. supervisor/reconcile    `Reconciler.scale`; then `_follow_plan`, repeatedly in later iterations
    7. supervisor/plan         `plan`: create n4 and n5, add them as learners, promote them
    8. supervisor/children     `ChildProcesses.add_node`, then `start_due`: the new nodes' processes start
    9. node/requests           `MembershipRequest`: the request to the leader, on which the consensus core decides

The other modules on this path (`config`, `system`, `base.wire`) are shared by all requests.

Membership. `cluster.json` holds the desired state, and the replicated log holds the actual membership. The supervisor
replaces `cluster.json` before it asks the leader for a change. A replica rereads the file when it meets an unknown
member, and a client rereads it when it cannot find the leader. Replica ids are never reused, so the file also records
the highest id that has been issued. The supervisor treats a `cluster.json` from a newer release as damaged.

Identity. To adopt a process, a supervisor identifies it by boot id, pid, start time and run id, never by its pid alone.
A cluster is identified by the device and inode of its directory, so a copy of the directory matches no running process
and gets its own sockets. A pid is meaningless in another PID namespace, so each process also holds a liveness lock on a
file in `run/` (`transport.marks`).

Trade-offs. The supervisor's children do not use the parent-death signal (PDEATHSIG). That signal fires when the
creating *thread* ends, and it would kill nodes, which must outlive a killed supervisor so that the next supervisor can
adopt them. Instead, the supervisor watches the owner of a private cluster through a pidfd. Every child watches the
owner too, in case the supervisor is killed as well.

Each child leads its own session, not only its own process group. When a parent dies, the kernel sends SIGHUP and
SIGCONT to the *stopped* groups that it leaves orphaned in its session, and that would end a paused node.
"""
