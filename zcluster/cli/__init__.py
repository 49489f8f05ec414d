"""The command line: parses arguments, calls `admin`, `api` and `bench`, and prints their results as text or JSON.

Logic that a Python program could also use belongs in the layers below.

    main          the command group, global options, errors and exit codes; completion, version, help
    mistakes      suggestions for mistyped options and commands
    offers        shell completion for option values
    app           the state that every command receives: the chosen cluster and the output methods
    arguments     argument types: durations, sizes, fractions, selectors, result files
    clusters      up, down, stop, start, restart, scale, transfer, ls, wait
    foreground    up --foreground
    signals       handles SIGTERM and SIGHUP like Ctrl-C
    settings      settings from flags, environment and files, with their origins; warnings of unused ones
    config        config show, get and set
    data          put, get, keys, del, incr, ttl, renew, cas, checkpoint; backup, restore, recover
    watch         watch
    coordination  lock; `tied` manages the process tree of its command
    tasks         submit, run, shell, tasks; `programs` runs their child processes
    actors        actors, and its sub-commands
    mapreduce     mapreduce
    jobs          jobs, and its sub-commands; `job_controls` has those for queues and schedules
    deploy        deploy, undeploy and jobs run
    apps          apps
    gateway       gateway; tokens, and its sub-commands
    streams       streams, and its sub-commands
    status        status, dashboard
    top           top
    metrics       metrics
    inspect       inspect, verify
    history       events, logs
    faults        kill, pause, resume; partition, slow, flaky, heal
    proof         sim, check, chaos
    bench         bench kv, tasks, streams, compare; `bench_sweep` has sweep, `bench_shared` what both need
    doctor        doctor
    demo          demo; `words` is its task, `demo_job` its job

Data goes to standard output and everything else to standard error. With --json, exactly one object goes to standard
output. `--help` imports no command outside `main`. Where possible, a command's module imports only click and the
standard library at its top; zmq, rich and the lower layers are imported inside the functions that need them.
"""
