"""Manage clusters from outside: create, start, inspect, break, change, back up, restore and remove them.

Each file imports only those above it:

    directory    a cluster's directory: create, change safely, list, remove
    selectors    pure: the words that name processes on the command line
    access       requests to one cluster's supervisor and replicas
    faults       faults in the network among the replicas: the orders for each node
    messages     record the messages of the nodes, and draw them
    report       build a `status.records.Status` from the replies of the processes
    shared_data  read the parts of a status that are on the servers of `up --kv`
    archive_report
                 how far the archive is behind
    archiving    switch an archive on, and give the archiver its credentials
    gateway      start the HTTP gateway, and wait until it serves
    operations   get a cluster's status, select nodes, wait for the cluster, transfer the leadership
    loading      wait until the nodes have loaded the store
    readiness    wait until a process that was just started does its work
    unrepeatable let the work with `rerun=False` end before a restart
    inspect      read one node's files, list the router's tasks, verify that all states are equal
    redeploy     carry the record of the deployed modules through a backup
    postgres_checkpoint
                 turn a snapshot of PostgreSQL into a checkpoint, for a backup
    backup       write a running cluster's acknowledged data to one file
    cluster      `Cluster`, the handle that users and the command line hold, and `Node`
    archive_base ask the archiver for a base, or tell it of damage
    archive_writers
                 check that the writes of this machine's clusters arrive in their archive
    archive_check
                 look at the archive before a purge
    lifecycle    up, down, ls: by name, even if the cluster's description cannot be read
    settings     change one setting: at once, or by a rolling restart
    deploy       deploy and undeploy modules of jobs
    apps         describe the deployed modules
    reload       start `jobs run` again when a source file changes
    shared_descriptors
                 the connections and files of an import that forks cannot share
    job_environment
                 give a job runner the variables of its environment file
    job_program  import a deployed module, and decide where its processes come from
    known_import the record of that import for the next job runner
    job_runner   the process that the supervisor keeps alive for a deployed module
    revived_tokens
                 the removed tokens that a restore makes valid again
    restore_keys put some keys of an earlier state back into a running cluster
    restore      create a cluster from a backup, atomically
    recover      create a cluster from one node's data after a majority is lost
    local        `LocalCluster`: a private cluster that belongs to one Python process
    executor     a released import path of `zcluster.Executor`

This package does not import `zcluster.supervisor`, which keeps the processes running. They share messages and files.
"""
