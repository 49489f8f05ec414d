"""The command line: parses arguments, calls `admin`, `api` and `bench`, and prints their results as text or JSON.

Logic that a Python program could also use belongs in the layers below.

Each command is in the file of its name, together with its sub-commands. `del` is in `delete`, `tokens` in `gateway`.
The other files:

    main            the command group, global options, errors and exit codes; completion, version, help
    shared/         the parts that are not commands: output, argument types, settings, suggestions
    up_foreground   up --foreground
    up_data         up --kv, --streams and --own-data
    archive_changes archive --changes
    restore_keys    restore --keys; `restore_notes` has the warnings that it shares with `restore`
    restore_shared  restore and restore --check with the address of PostgreSQL or etcd
    trend           jobs trend and streams trend
    lock_processes  the process tree of the command that `lock` runs
    jobs_controls   the sub-commands of `jobs` for queues and schedules (`jobs run` is in `deploy`)
    bench_run       carries out `bench`: `bench_plan` reads its options, and `bench_report` ends it
    bench_compare   bench compare
    bench_sweep     bench sweep; `bench_shared` has what it shares with `bench`
    demo_task       the task that `demo` runs; `demo_job` is its job

Data goes to standard output and everything else to standard error. With --json, exactly one object goes to standard
output. `--help` imports no command outside `main`. Where possible, a command's module imports only click and the
standard library at its top; zmq, rich and the lower layers are imported inside the functions that need them.
`tests/e2e/cli/test_imports.py` limits the number of modules that `get` and `status` load.
"""
