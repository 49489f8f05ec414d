"""Actors on Ray: each is one actor of Ray, without a CPU, that wraps the user's object.

    backend    creates, finds, lists and ends actors
    channel    the calls of one process to one actor: order, inputs, restarts and cycles
    host       the wrapper in the actor's process

The design follows from how Ray behaves (ray/actor.py, ray/exceptions.py):

* Ray keeps no order among the calls of an async actor. So a caller sends a call only after its predecessor has arrived.
* Ray fails the calls that are made while an actor restarts. So a caller that has seen a death holds its calls until the
  actor answers again, and it is the caller that sends a call again if `retries` asks for that.
* Without its dashboard, Ray lists only actors that have names. So every actor has one, in the namespace `zcluster`,
  and a handle travels as that name.
* The wrapper answers questions in Ray's event loop, and runs the object in another thread, so a busy actor can be found
  and listed.
"""
