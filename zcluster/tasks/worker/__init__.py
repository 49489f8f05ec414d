"""The worker: a process that runs one task at a time, in runner processes that it starts and supervises.

Purpose: keep user code away from the process that talks to the router, so that a crash, a timeout or a leak costs one
run and nothing else. Not the purpose: choosing a worker or deciding on a rerun (the router's job), or decoding
functions and arguments (`shipping`, inside the runner).

    router --WORK--> TaskTable --Runners.feed--> RunnerProcess --Batch--> Runner      one runner for each program
    router <--DONE-- ResultBuffer <--Worker------ RunnerProcess <--results, output--

    zygote --fork--> template, with a program's imports --fork--> runner

A worker cannot run user code itself, because ZeroMQ's threads do not survive a fork. At the price of one hop, that code
runs in a runner, which can fork and be killed without harming other programs. Runners are forked from a process without
threads. In fork mode that is a copy of the program, whose death fails the executor's tasks. With
`import_script=True`, the standard library starts them as children of the program.

Read in this order:

    in the worker      loop              `Worker`: the router's messages, the runners' events, shutdown
                       custody           who holds each task, and why none starts twice
                       inbox             the definitions and contexts that tasks refer to
                       outbox            results and output, kept until the router acknowledges them
                       runners           which runners exist, which one gets tasks, when one ends
                       runner_process    one runner as the worker sees it: the process, its sockets and its files
                       limits            ending a run: timeout, memory limit, cancellation
                       output            from a runner's stdout and stderr to the log and the client
                       loans             letting a client send tasks straight to a runner
    between them       runner_protocol   messages, the definition cache and the batch progress
    in a runner        runner            `Runner`: the loop that calls user code
                       startup           the runner's identity, and its start as a child of `multiprocessing`
                       nested            running a subtask for the task that waits for it
    runners' parents   zygote            the node's zygote and the programs' templates
                       fork_server       a fork of the client program, for `mp_context=get_context("fork")`
                       spares            its children that prepare before a runner is requested
                       fork_safety       whether an import has left threads that a fork would lack
                       runner_start      from a fork to a runner: directly, or by an exec in portable mode
                       spawner           the program, which starts `multiprocessing` processes for `import_script`
                       spawned           such a process, from its start to its exit

Invariants:
  * Apart from actors, at most one runner of a worker is busy, so one running-task record (`tasks.running`) is enough to
    tell which task was running when a process died.
  * The worker holds each task in exactly one place: a table of `TaskTable`, or (as a result) the outbox.
  * A task's output reaches the client before its result, or with it.
  * The worker has one thread, never runs user code and never unpickles.
"""
