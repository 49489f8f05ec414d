"""The router process: it takes tasks from clients, hands them to workers, and passes the results back.

The router keeps one bounded queue. Each worker gets only a little work in advance, so that tasks are assigned late. The
client keeps each call until its result arrives, so the router may die at any time.

The router writes no task to disk, and unpickles nothing. Its decision logic is pure, and gets the time as an argument.
Of the modules below, only the first group and `tap` touch sockets, processes or the clock.

    input and output   loop           one thread: poll, receive, decide, send
                       frontend       the socket for clients
                       backlog        the files in which output waits for its client
                       backend        the socket for workers, and the evidence of their death
                       sockets        what the two sockets share: admission, refusal and the disk threads
                       queries        answers to status requests and queries
                       user_policy    asks the process that runs a user's balancing policy
    decisions          task           the task record, its states and the table of transitions. Start here
                       dispatcher     events in, `actions` out
                       lines          the order of tasks: priorities, and fair shares among programs
                       job_rounds     keeps urgent jobs from starving other jobs
                       queue          handing tasks out, and the clients' credit
                       placement      which workers can take a task; `policy` chooses among them
                       dividing       when a running chunk is split, and into which parts
                       cancellation   requests to cancel a task, and their replies
                       definitions    the definition cache
                       distribution   when workers are told of a program, and when they forget definitions
                       loans          lending a worker to a client
                       abandoned      when to end the runs of a client that has gone
                       worker_death   which tasks run again after a worker has died
                       shortages      what follows when a worker cannot start a process
                       recovery       rebuilding the state after a router restart
                       farewell       what a router tells its clients before a clean stop
                       outgoing       collects the `actions` of one loop iteration
                       invariants     the checks that the simulation runs after every step
    statistics         accounts       run time by function
                       timeline       which worker ran which task when
                       tap            the notes for `zcluster messages --tasks`
"""
