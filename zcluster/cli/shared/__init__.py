"""The parts of the command line that are not commands.

app            the state that every command receives: the chosen cluster and the output methods
arguments      argument types: durations, sizes, fractions, selectors, result files
values         reading and printing keys and values
settings       settings from flags, environment and files, with their origins; warnings of unused ones
startup        the steps and the summary of a cluster's start
archiving      warnings about the archive at a start or a stop
cores          `--workers auto`, and the note on unused cores
environments   warnings of a Python environment that is temporary or deleted
call_results   the result or the exception of a function that ran in another process
child_program  a program that a command starts in the foreground, and the cluster that it connects to
lock_processes the process tree of the command that `lock` runs
signals        handles SIGTERM and SIGHUP like Ctrl-C
suggestions    suggestions for mistyped options and commands
completion     shell completion for option values
"""
