"""A cluster's status as typed records, from the replies of its processes to the JSON that commands print.

    plain         the base classes of the records, and their conversion to JSON
    replies       the status that a supervisor, a replica or the router sends, of this release or an earlier one
    network       the injected network faults
    digests       the comparison of the replicas' states
    histories     the problems of nodes that have applied different entries
    records       `Status` and its parts
    inspection    the results of `inspect` and `verify`
    job_problems  why jobs do not run
    apps          the state of each deployed service and consumer
    app_problems  why services and consumers do not run
    shared_data   the state and the problems of the servers that hold the data, after `up --kv`
    archive       the state and the problems of the archive
    capacities    the use of each limit, and the problems of limits that are running out
    open_problems the problems that only `Status.open_problems` names, such as failed jobs
    judge         the state of a cluster, its problems and their fixes
    notebook      the status as HTML
    overview      reads the jobs, streams and actors of a running cluster
    groups        reads the lag and the dead letters of its consumer groups
    trends        reads the backlogs of its queues and consumer groups
    programs      reads the names of the programs that use the router, and describes the router's policy

All modules but the last four are pure. `admin.report` builds a `Status`; the commands, the metrics and the dashboard
show it. The codes of problems and fixes are in `base.problems`, because the replicas and the supervisor use them too.
"""
