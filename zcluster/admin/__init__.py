"""Acting on clusters from outside: make, start, look at, break, change, save, restore and remove them.

Each file uses those above it only:

    directory    a cluster's directory: create, change safely, list, remove
    selectors    pure: the words by which people name processes
    access       one cluster as it can be reached: its processes, its supervisor, its replicas
    faults       faults in the network among the replicas: the orders for each node
    report       build a `status.records.Status` from the replies of the processes
    operations   look at a cluster, choose among its nodes, wait for it, let another node lead
    inspect      a close look at replicas: one node's files, the router's tasks, whether all states are equal
    backup       everything that a running cluster had acknowledged, in one file
    cluster      `Cluster`, the handle that users and the command line hold, and `Node`
    lifecycle    up, down, ls: by name, also where there is no handle to be had
    deploy       deploy and undeploy modules of jobs
    job_runner   the process that the supervisor keeps alive for a deployed module
    restore      from a backup to a new cluster, whole or not at all
    recover      a majority is lost: a new cluster from one node's data
    local        `LocalCluster`: a private cluster that belongs to one Python process
    executor     `Executor`: concurrent.futures over a cluster, a private one if need be

The supervisor is known by its messages and files only: see `zcluster.supervisor`, which keeps the processes running.
"""
