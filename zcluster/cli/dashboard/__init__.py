"""The dashboard: a web page with an application's services, jobs, streams and actors, and the nodes and their faults.

    view      pure: turns a status and events into the data that the page draws
    replay    pure: the recent events, each with the cluster's state after it
    sampler   polls the router for task runs and the replicas for the ends of their logs, while a page is open
    records   the jobs and streams that the page lists, and the buttons of a job
    equal_failures  groups failed jobs and attempts by their errors
    backlogs  the history and trend of each queue and consumer group
    pulse     a client that polls the cluster to measure the write rate and the response time
    work      sample tasks for the "Send tasks" button
    server    HTTP on 127.0.0.1, protected by a token
    page/     the page with its scripts and style; it loads nothing from other hosts

This package does not import `admin`. The caller passes the server an object that implements `view.ClusterControls`, so
the code that starts processes and the code that shows them stay independent.
"""
