"""The worker: a process that runs one task at a time, in runner processes that it starts and supervises.

The worker keeps user code out of the process that talks to the router, so that a crash, a timeout or a leak affects
only one run of a task. This package does not choose a worker or decide on a rerun (the router does), and it does not
decode functions and arguments (`shipping` does, inside the runner).

    router --WORK--> TaskTable ----Runners.feed--> RunnerProcess --Batch--> Runner      one runner for each program
    router <--DONE-- ResultBuffer <--Worker------- RunnerProcess <--results, output--

    zygote --fork--> template, with a program's imports --fork--> runner

A worker cannot run user code itself, because that code may fork, and ZeroMQ's threads do not survive a fork. So user
code runs in a runner, at the price of one more hop. A runner can fork, and it can be killed without harming other
programs. Runners are forked from a process that has no threads that they would need (`fork_safety`). In fork mode, that
process is the fork server, a copy of the program; if the fork server dies, the executor's tasks fail. With
`import_script=True`, the standard library starts the runners as children of the program.

Read in this order:

    in the worker      loop              `Worker`: the router's messages, the runners' events, shutdown
                       custody           `TaskTable`: where each task is, and why no task starts twice
                       inbox             `DefinitionStore`: the definitions and contexts that tasks refer to
                       outbox            `ResultBuffer`: results and output, kept until the router acknowledges them
                       runners           which runners exist, which runner gets tasks, and when a runner ends
                       runner_process    one runner as the worker sees it: the process, its sockets and its files
                       limits            ending a run: timeout, memory limit, cancellation
                       output            forwarding a runner's stdout and stderr to the log and the client
                       loans             the fast path on which a client sends tasks straight to a runner
    between them       runner_protocol   messages, the definition cache and the batch progress
    in a runner        runner            `Runner`: the loop that calls user code
                       startup           the runner's identity, and its start as a child of `multiprocessing`
                       identity          the process name and the standard streams of a `Pool`'s runner
                       nested            running a subtask on behalf of the task that waits for it
    runners' parents   zygote            the node's zygote, and the template process of each program
                       fork_server       a fork of the client program, for `mp_context=get_context("fork")`
                       spares            children of the fork server that prepare before a runner is requested
                       fork_safety       whether an import has started threads that a forked child would lack
                       runner_start      turning a forked child into a runner: directly, or by an exec in portable mode
                       spawner           in the program: starts `multiprocessing` processes, for `import_script=True`
                       spawned           the code that runs in such a process, from its start to its exit

Invariants:
  * Apart from actors, at most one runner of a worker is busy, so one running-task record (`tasks.running`) is enough to
    tell which task was running when a process died.
  * The worker holds each task in exactly one place: in its `TaskTable`, or as a result in its `ResultBuffer`.
  * A task's output reaches the client before its result, or with it.
  * All of the worker's logic runs on one thread, and another writes the log and reads actors' recipes. The worker
    never runs user code and never unpickles.
"""
