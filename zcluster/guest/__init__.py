"""Living in the process of a user's program, whose tests may replace parts of the interpreter.

    fakes      what pyfakefs and freezegun have replaced
    unfaked    the real `os`, `fcntl` and `open`, for descriptors and for a cluster's files
    modules    keeping each module of zcluster loaded once, when a test resets `sys.modules`
    threads    background threads that outlive an exception
    leaving    what happens when the last client closes

This package imports nothing else of zcluster. The clock is in `platform.clock`, and signal handlers are in
`client.shield`. docs/reference/your-process.md lists all that zcluster changes in a program.
"""
