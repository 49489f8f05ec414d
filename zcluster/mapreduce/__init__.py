"""Map, shuffle and reduce, as client code on the public task calls. See docs/map-reduce.md.

    inputs --splits--> map tasks --sorted spill files--> reduce tasks --result and part files--> program
                                    scratch directory      one for each partition

One engine runs two kinds of job: the Python functions of `client.map_reduce`, and the commands of Hadoop Streaming
(`streaming`). The modules of the engine, from the highest level down:

    driver     `Run`: submits the tasks of a job, keeps one outcome per task, and cancels the rest after a failure
    output     the output directory, which appears atomically, by a rename
    scratch    directories that are removed no matter how the program ends
    job        `Job`: the map and reduce steps of a kind of job. `Task`: what the engine offers to these steps
    shuffle    spill files, and their merge in bounded memory
    files      files of blocks, and errors that say what to do about a full disk
    codec      pickling records whose classes other processes cannot import

Python jobs:

    client     `map_reduce`
    aio        runs `map_reduce` in a thread for `client.aio`
    result     the result of `map_reduce`
    batches    splits of an arbitrary iterable, sized by measured time
    lines      splits of text files, whose bytes come from `input_files` and `compression`
    rows       splits of CSV, TSV and JSON Lines files; `delimited` parses CSV and TSV, and `suspicions` recognizes
               rows that may not be what they are read as
    functions  the job that calls the mapper, the combiner and the reducer
    copies     notices about functions that each task copies
    folding    applies a job's `fold`, an associative function of two values, to many values
    groups     the values of one key, in memory or on disk
    changes    detects whether a value was modified after it was unpickled
    keys       encodes keys as bytes, so that equal keys have the same encoding
    text       the format of part files

Guarantees:
  * Every attempt of a task writes files with new names, and returns those names. The driver uses only the names that
    the task's future gives it, so the files of a killed or repeated attempt are never read.
  * Sorting and merging are stable, and spill files are merged in the order of the input. So the values of a key arrive
    in that order, whichever tasks ran first.
  * All buffers are bounded in bytes. Only a single item, key or value must fit in memory.
  * Tasks create files but never the scratch directory. So once that directory is removed, a task that is still running
    cannot leave files behind.
"""
