"""Support for running in the process of a user's program, whose tests may replace parts of the interpreter.

    fakes      what pyfakefs and freezegun have replaced
    unfaked    the real `os`, `fcntl` and `open`, for descriptors and for a cluster's files
    modules    keeping each module of zcluster loaded once, when a test resets `sys.modules`
    threads    background threads that outlive an exception, and waits that miss no signal
    leaving    what happens when the last client closes
    children   what a pool needs if `multiprocessing` starts its workers

This package imports nothing else of zcluster. The clock is in `platform.clock`, and signal handlers are in
`client.shield`.

docs/limits.md lists what zcluster changes in a program. Rarer features make these further changes:
  * In a direct call of a job function, `current_job()` stores its `Run` among that call's local variables.
  * With `import_script=True`, the runner's module is added to the modules that the standard fork server preloads. While
    a worker imports the script and calls the initializer, its `sys.excepthook` reports to the program.
  * Importing `zcluster.joblib` registers a backend with joblib.
  * A client of PostgreSQL listens for Django's new connections, so that it can close its own idle connections before
    Django drops a test database.
  * In the runners of a test with `database=`, `connect` and `cursor` of Django's connections refuse the aliases that
    the test may not use.
"""
