"""Ship a program's code, data and set-up to its runners, so that a task sees the program as it was at the submit.

Purpose: within the rule that opens docs/task-state.md, a task gets the program's value or an error, although a runner
is no child of the program, never runs its script, and serves it for many submits. Everything is sent once, and after
that only what has changed. This package does not transport the bytes (`zcluster.tasks` does), and it assumes that
program and runner trust each other.

There are two entry points. In the client, `program.Program` turns a function into *definitions*, which are immutable
and named by keys, and a *context*, the list of the definitions that apply to a task. In a runner, `namespace.Namespace`
stores the definitions, enters the context and runs the call.

How a changed global reaches a worker:

    rate = 3; pool.submit(price, 10)        # def price(n): return n * rate, submitted before with rate = 2

    client
     1  program              `Program.prepare` has the context of the last submit of `price`, and checks it.
     2  globals.changes      The `ChangeDetector` of that context sees that `rate` is a different object.
     3  globals.variables    `Variables.collect` follows what `price` reads, and pickles `rate` again.
     4  pickling.pickler     A value with code or other globals in it is written by the `Pickler`.
     5  definitions          The pickle becomes a definition with a new key. The definition of `price` is unchanged.
     6  selection            The variables form a new `Selection`, of which `program` makes a new context.
    on the way               Client, router and worker each pass on only the definitions that the next one lacks.
    runner
     7  namespace            `Namespace.run` finds that the task names a different context than the previous task.
     8  globals.binding      The `Binder` compares the keys, and rebinds only `rate` in `__main__`.
     9  pickling.rebuild     Unpickling builds the value. Data that was changed in place goes through `globals.merging`.
    10  calls                `run_call` unpickles the arguments (`payload`), calls `price` and pickles the result.

The layers, of which each imports only from those below it:

    unchanging            a program that sends nothing, because its runners are forks of it
    importing, imported   a program that sends nothing, because its runners have its script; the runner's side
    untracked             a program whose tasks see it as it was when its pool was created
    program, namespace    the entry points of client and runner
    basic                 the base class of the programs, which needs none of the analysis
    description           the definition of the program itself, from which a runner is started
    bound                 recognizing partials and bound methods that match earlier submitted ones
    selection             the globals that go with a call
    setup/                everything but the script's globals: own modules, library set-up, environment, logging
    globals/              the script's globals: their pickles, whether they have changed, how to bind them
    calls, inputs         running one call, or one chunk of calls; joining arguments with the results of futures
    together              the values of a chunk that may share one pickle
    records               the classes whose instances are just their fields
    traced                a task that carries the context of a span
    payload               arguments, results and exceptions as bytes
    pickling/             functions, classes and awkward objects as bytes
    waits                 the notices about slow submits
    definitions, script   the format of definitions; what the script's source says

Of `zcluster.tasks`, this package imports only `protocol`, `shared_files`, `cuts`, `forks` and `interrupt`. Pickles may
name this package `zcluster.tasks.shipping`: see `release.moved`.

Guarantees:
  * No task sees stale globals: each submit compares them with what was sent. `setup.preparation` says when the set-up
    is compared, and `setup.ownership` says which data of modules each process keeps for itself.
  * A definition never changes, so a task that starts late still sees the state at its submit.
  * What cannot be sent is reported, with a remedy: by an error at the submit, by a placeholder that raises when a task
    uses it, or by a warning.

Trade-offs: cloudpickle would send each function with a private copy of its globals at every call, so this package
pickles functions itself. Which set-up a script needs is decided by heuristics; tests/differential checks these
heuristics against the behaviour of `ProcessPoolExecutor`. With the "fork" context, runners are forks of the program and
only later changes are sent.
"""
