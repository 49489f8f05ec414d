"""Hadoop Streaming: map-reduce whose steps are programs that read and write lines, for `zcluster mapreduce`.

This package runs scripts that were written for Hadoop, without changes. The scripts get the bytes, the order and the
environment that Hadoop's streaming guide describes. A setting that would change the result and is not supported is
refused, never ignored. Java classes are not supported, except for a few of Hadoop's own classes that scripts commonly
rely on. The driver, the shuffle and the clean-up are those of `zcluster.mapreduce`; this package adds one kind of
`Job`.

    map task      file range --> mapper --> (key, value) --> partition --> [sort --> combiner] --> spill
    reduce task   merged records --> reducer --> (key, value) --> part file

    run           checks a request, and runs it on a pool
    job           the map and reduce steps
    scripts       parses and runs a command, explains why it cannot start, and reads its reports on standard error
    patterns      expands the glob patterns of the inputs to files
    shipped       the files and archives in the scripts' working directory
    properties    the job configuration (-D): what is supported, and how scripts see it
    keys          how a line divides into key and value; the key field options for partitioning and sorting
    aggregate     Hadoop's built-in reducer `aggregate`

A script stays in the process group of its runner, so whatever ends the runner also ends the script.
"""
