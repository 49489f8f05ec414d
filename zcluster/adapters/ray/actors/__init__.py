"""Actors on Ray: each is a Ray actor that reserves no CPU and wraps the user's object.

    backend    creates, finds, lists and ends actors
    channel    the calls of one process to one actor: order, inputs, restarts and cycles
    host       the wrapper in the actor's process

The design follows from how Ray behaves (ray/actor.py, ray/exceptions.py):

* Ray keeps no order among the calls of an async actor. So a caller sends a call only after its predecessor has arrived.
* Ray fails the calls that are made while an actor restarts. So a caller that has seen a death holds its calls until the
  actor answers again. If `retries` asks for a retry, the caller resends the call itself.
* Without its dashboard, Ray lists only actors that have names. So every actor has a name, in the namespace `zcluster`,
  and a handle travels as that name.
* The wrapper answers questions in Ray's event loop, and runs the object in another thread, so a busy actor can be found
  and listed.

What a program can notice:

* Methods do not run in the main thread.
* Ending an actor kills its process, without SystemExit or `atexit` handlers.
* A named actor lasts only as long as its Ray. When the program's last client closes, its handles stop working, and a
  Ray that was started by `ray://` ends.
* A call can be cancelled only until it is sent, which is usually at once. Calls never block, however many are
  unanswered.
* During a restart, a process that has not seen the death gets ActorDied for its next call. Its later calls wait.
* CallCycle is raised when the caller waits for the result, not when it makes the call. The call still runs later. A
  cycle through a task or an `await` is not noticed.
* `client.actors.list()` waits for actors that are starting or restarting, and `restarted` is at most 1.
"""
