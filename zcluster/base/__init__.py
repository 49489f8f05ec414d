"""The definitions that replicas, clients and tools share. They import nothing from higher layers.

types        identifiers and value types
wire         the bytes of entries, frames and messages
staging      the requests that lead a node through a staged scenario
operations   the table of operation codes
checksum     the CRC-32 of logs and checkpoints
history      the checksums by which replicas compare their logs
pickles      the standard pickler and cloudpickle, for pickles that any process can load
signatures   the signatures of users' functions
raising      raising exceptions without creating reference cycles
backoff      the pause before another attempt
problems     the codes of problems and fixes, and their texts
exit_codes   the exit codes of a cluster's processes
media_types  the HTTP headers Accept and Content-Type, and charsets
histogram    durations in fixed buckets
owned_files  descriptions of the files that a replicated service owns
internals    members of public classes that `help()` and the reference omit
permissions  who may use a cluster's files
text/        text for people: escaping, tables, sizes and pictures
tracing/     spans for OpenTelemetry

`default_cluster` has the rule for the cluster that is used if none is named.
"""
