"""The supervisor: keeps one cluster's processes in their desired state (up, down or paused) and number.

    up / LocalCluster                       a user's process; may come and go
      └─ supervisor                         session of its own; one a cluster (flock on <cluster>/lock)
           ├─ n1        replica ┐           each child leads a session and a process group of its own;
           ├─ n1.w1     worker  ┘ node n1   a node is its replica and its workers: killed, paused and stopped together
           ├─ n2, n2.w1         node n2
           ├─ router    tasks               restarted whatever kills it
           └─ jobs.1    a job runner        likewise; one for each deployment

The supervisor finds its children again when it was killed, and leaves nothing behind when a private cluster's owner is
gone. Not here: what the processes do (`node`, `tasks`, `jobs`). A new supervisor forks the first of them
(`system.forking`), and starts all later ones by `python -m`.

    main         one loop over pidfds, the control socket and timers
    handlers     what each request does
    logs         the event log, and the rotation of all logs
    requests     the supervisor's end of the control socket
    reconcile    brings the nodes and workers to the desired counts, step by step, and reports to the waiting clients
    deploy       replaces a job runner once its successor has imported the new code
    settings     pure: a changed setting, and the processes that must restart for it
    children     the processes: started, adopted, stopped, collected; what the user wants of them
    archiving    the archiver's credentials, and its part in a shutdown
    interpreters the Python that a job runner uses, and whether its next start will use another
    oom          evidence that a dead child had run out of memory
    plan         pure: the next steps from the current nodes to the desired ones
    restart      pure: what a child's death means and when it starts again

To see it at work, follow `zcluster scale 5`:

    1. cli/lifecycle/scale     parses the command
    2. admin/cluster           `Cluster.scale`
    3. admin/access            `Control.call`: one request to the supervisor, its news and its answer
    4. supervisor/requests     `Requests.take`
    5. supervisor/handlers     `RequestHandlers.scale`, called from `Supervisor.turn`
    6. supervisor/reconcile    `Reconciler.scale`; then, turn by turn, `_follow_plan`
    7. supervisor/plan         `plan`: create n4 and n5, add them, promote them
    8. supervisor/children     `ChildProcesses.add_node`, then `start_due`: their processes start
    9. node/requests           `MembershipRequest`: what the leader is asked, for the consensus core to decide

Whatever else is called (`config`, `system`, `wire`) serves every request.

Membership. `cluster.json` holds the desired state, and the log the actual membership. That file is replaced before a
change is requested. A replica that meets an unknown member rereads it, and so does a client that cannot find the
leader. Replica ids are never reused, so the file also records the highest one issued. The supervisor treats a
`cluster.json` from a newer release like a damaged one.

Identity. To adopt a process, a supervisor identifies it by boot id, pid, start time and run id, never by its pid alone.
A cluster is identified by the device and inode of its directory, so a copy matches no process and gets its own sockets.
Pids prove nothing in another PID namespace, so each process also locks a file in `run/` (`transport.marks`).

Trade-offs. The parent-death signal (PDEATHSIG) is used nowhere. It fires when the creating *thread* ends, and it would
kill what must live on: nodes outlive a killed supervisor and are adopted by the next one. Owners are watched by pidfd
instead, by the supervisor and, should that be killed too, by every child. Children lead sessions, not only groups: when
a parent dies, the kernel continues *stopped* groups of its session with SIGHUP, which would end a paused node.
"""
