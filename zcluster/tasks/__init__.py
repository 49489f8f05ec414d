"""Python functions on other processes: a pool for callers, a router in the middle, workers that run one task each.

Purpose: run calls in parallel and in spite of crashes, with little cost per call, so that many small tasks are worth
sending. Not the purpose: durability over a full restart (a task lives as long as its client), scheduling by resources,
or streaming of results. Consensus is not touched.

    client program               router                  worker                        home: one a worker and program
    pool.submit --SUBMIT--> queue, dispatcher --WORK--> inbox, limits --batch--> the call, in the program's own modules
       future  <--NEWS-----                  <--DONE---                <--results, output--

Read in this order:

    a program    pool, aio        for threads and coroutines; futures, chunks: single calls, `map`; progress: what
                                  people see
                 program          preparing submits: what a call needs is pickled once, then only what has changed
                 variables        the program's globals; watch, pages: their changes; exports, aliases: which
                                  are imported or shared; inherited: which a fork has; script: its source
                 link             its side of the protocol, and callbacks; retirement: waiting for its homes to end
                 forked           a fork of the program, as the parent of its homes
    both ends    protocol         the messages
                 byvalue          functions, classes and data of a program as definitions; sharing: its locks and queues
                 classes, by_type classes, and objects that pickle cannot write; cloud: cloudpickle's private names;
                                  unavailable: what cannot travel
                 preparation      the program's set-up: own_modules, module_state, replay, settings
                 surroundings     working directory, environment; logs, log_channel: logging
                 payload          arguments, results, exceptions; running one call
    the middle   router           the loop and its two sockets; dispatcher: what becomes of a task; failures: as text
                 policy           which worker; worker_death, router_recovery: after a crash
    a worker     worker           the place where tasks run, and its homes as it sees them; running: the record
                 home, zygote     the process that runs them, and where it is forked from
                 startup          its start as a child of `multiprocessing`; interrupt: timeouts and cancelling
                 namespace        the program's modules there; merging: their changes with the program's
                 nested           a task that its waiter runs; coroutines: `async def` tasks

The path of one submit, from `Client.submit` to the socket:

    api --> pool.submit_call --> program.prepare_call --> payload.dump --> link.put, flush --> client.channel
                                 the function, and what   the arguments
                                 has changed since

A small answer that somebody waits for is also sent from the worker to the client at once (`direct`). Who submits one
small task after the other is lent a worker, and goes straight to its home (`loan`).

Guarantees:
  * A task runs at least once. It runs again only when the process that ran it is proven dead (a silent worker just gets
    nothing new; what it has not started is given to others), when a result was lost together with the router, or if
    its program asked for `retries`.
    With `rerun=False` it runs at most once, and a loss is an error (`WorkerDied`).
  * Every submitted task ends: with its result, what it raised, or an error that says why there is none. One under
    which `attempts_max` processes died is given up; workers that are killed on purpose do not count.
  * The router may die at any time. Its successor asks everybody; what runs is joined, not started again, what was
    queued is submitted again, by the clients that keep every payload until its result is in hand.
  * Each call of a `map` fails for itself alone, although many travel together.
  * `submit` blocks while the queue is full. A dead client's queued tasks are dropped.
  * A task may wait for tasks: what nobody has started is then run by the one who waits, so that even a single worker
    never deadlocks.
"""
