"""The command line: turns words into calls of `admin`, `api` and `bench`, and what these say into text or JSON.

Not here: any logic that a Python program might want as well; that lives in the layers below.

    main        the command group, global options, errors and exit codes; completion, version, help
    mistakes    mistyped options and commands
    app         what every verb is handed: the chosen cluster, and how to speak
    arguments   "10s", "5%", selectors, files of results
    clusters    up, down, stop, start, restart, scale, transfer, ls, wait
    foreground  up --foreground
    signals     SIGTERM and SIGHUP as Ctrl-C
    settings    settings from flags, environment and files, with their origins; config show
    data        put, get, keys, del, incr, ttl, renew, cas, checkpoint; backup, restore, recover
    watch       watch
    tasks       submit, run, shell; tasks
    status      status, top, dashboard
    inspect     inspect, verify
    history     events, logs
    faults      kill, pause, resume; partition, slow, flaky, heal
    proof       sim, check, chaos
    bench       bench kv, tasks, sweep, compare
    doctor      is this machine fit?
    demo        a cluster surviving its leader's death, on the user's own machine; `words` is its task

Rules. Data go to standard output, everything else to standard error; with --json exactly one object goes to standard
output. `--help` loads no verbs outside `main`. Modules with verbs import only click and the standard library at
their top, where they can; zmq, rich and the layers below are imported inside the functions that need them.
"""
