"""Applications: the jobs, services and stream consumers that one module declares, run by one program.

parts         the interface between an application and the services and consumers in it
contents      finding what a module declares
consumers     the decorator `consumer`; `consumer_part` keeps its members alive, and `consuming` is one member
application   running all of it, and `run`
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zcluster.apps.application import Application, run

__all__ = ["Application", "run"]

if not TYPE_CHECKING:  # a module that only declares a service or a consumer does not need the job runner

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'zcluster.apps' has no attribute {name!r}")
        from zcluster.apps import application

        return getattr(application, name)
