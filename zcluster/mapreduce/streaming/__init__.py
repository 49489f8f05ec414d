"""Hadoop Streaming: map-reduce whose steps are programs that read and write lines, for `zcluster mapreduce`.

Purpose: run scripts written for Hadoop unchanged. They get the bytes, the order and the environment that Hadoop's
streaming guide describes. A setting that would change the result and is not supported is refused, never ignored.
Not the purpose: Java classes, other than the few of Hadoop's own that scripts commonly rely on. The driver, the
shuffle and the clean-up are those of `zcluster.mapreduce`; this package adds one kind of `Job`.

    map task      file range --> mapper --> (key, value) --> partition --> [sort --> combiner] --> spill
    reduce task   merged records --> reducer --> (key, value) --> part file

    run           checks a request, and runs it on a pool
    job           the map and reduce steps
    scripts       a command: its words, why it cannot start, its pipes, and its reports on standard error
    patterns      the files that an input stands for
    shipped       the files and archives in the scripts' working directory
    properties    the job configuration (-D): what is supported, and how scripts see it
    keys          how a line divides into key and value; the key field options for partitioning and sorting
    aggregate     the built-in reducer of that name

A script stays in the process group of its runner, so whatever ends the runner also ends the script.
"""
