"""Applications: the jobs, services and stream consumers that one module declares, run by one program.

parts         the interface between an application and the services and consumers in it
contents      finding what a module declares
consumers     the decorator `consumer`; `consumer_part` keeps its members alive, and `consuming` is one member
pace          how long a consumer's recent batches took, and why they failed
limits        warnings at a deploy, if consumers declare features that the backend lacks
application   `Application` and `run`, which run a module's jobs, services and consumers
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from zcluster import _import_on_use

if TYPE_CHECKING:
    from zcluster.apps.application import Application, run

__all__ = ["Application", "run"]

if not TYPE_CHECKING:  # a module that only declares a service or a consumer does not need the job runner
    __getattr__ = _import_on_use(__name__, dict.fromkeys(__all__, ".application"))
