"""Replaying an async workflow whose branches run concurrently.

The *body* of a workflow is its code outside the steps, in all of its tasks. asyncio runs the body deterministically,
except for the order of *events*: the ends of steps, sleeps and timers, and the arrivals of messages and results. So the
body gets one event at a time, and only when it has nothing left to do. The order is stored before anything that depends
on it, and a replay follows it.

    step ends ----.                    .--> history (stored)
    sleep ends ---+--> timeline --one--+
    timer is due -'                    '--> the body runs until all of its tasks wait

Timeouts, semaphores, queues and task groups need no special support. They behave identically in a replay, because they
get the same events in the same order.

    loop       the event loop, which reports the body's tasks, timers and threads; `on_uvloop` adapts uvloop to it
    events     an event and its states; `timers` has the body's timers
    history    the stored order
    pauses     the waits during which timers stand still; `origin` recognizes workflows that began on release 0.5.0
               or earlier, whose timers stand still during every wait
    timeline   the body's pending tasks, events and timers
    turns      choosing the next event, suspending the run, and winding it down
    awaiting   the body's side: awaiting a step, a sleep, an arrival or a thread
    listening  the events that wait for a message or a child
    shielding  letting a step finish while the run is suspended and its other tasks are cancelled

A workflow that awaits one thing at a time has no order to keep, and stores no history.
"""
