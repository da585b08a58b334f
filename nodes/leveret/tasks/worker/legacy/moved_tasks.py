"""Warns of tasks that Leveret 1.1 sent to another queue, when a worker starts."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from leveret.tasks.config.annotations import find_annotations
from leveret.tasks.config.dialects import LEVERET
from leveret.tasks.routing import DESTINATION_OPTIONS, Route, Routes

if TYPE_CHECKING:
    from leveret.tasks import App

log = logging.getLogger("leveret.tasks")


def warn_of_moved_tasks(app: App) -> None:
    """Log each task whose plain calls have a new destination, which may lack a worker."""
    # Don't use the app's routes: they would gain these queues, and the worker would consume them.
    routes = Routes(app.conf)
    former_routes = Routes(app.conf, LEVERET)
    setting = app.conf.task_routes or {}
    routers = setting if isinstance(setting, list | tuple) else [setting]
    has_only_tables = all(isinstance(one, Mapping | list | tuple) for one in routers)
    moves: dict[tuple[str, str], list[str]] = {}
    for name, task in app.tasks.items():
        with suppress(Exception):  # a router may need the arguments of a real call
            own = {option: getattr(task, option) for option in DESTINATION_OPTIONS}
            former = dict(own)
            for options in find_annotations(app.conf.task_annotations, task, LEVERET):
                former |= options
            if not (has_only_tables or any(map(former.get, DESTINATION_OPTIONS))):
                continue
            route = former_routes.find(name, (), {}, {}, task=task)
            former |= {option: value for option, value in route.items() if value is not None}
            old = _describe(former_routes.route(former))
            new = _describe(routes.route(routes.options(name, (), {}, own, task=task)))
            if old != new:
                moves.setdefault((new, old), []).append(name)
    for (new, old), names in moves.items():
        log.warning(
            "calls of %s go to %s, as in Celery. Leveret 1.1 sent them to %s. Make sure that a "
            "worker gets them, or let the task's options and task_routes agree",
            ", ".join(names),
            new,
            old,
        )


def _describe(route: Route) -> str:
    if not route.exchange:
        return f"the queue {route.routing_key!r}"
    if (queue := route.queue) and any(
        (one.exchange.name, one.routing_key) == (route.exchange, route.routing_key)
        for one in queue.all_bindings
    ):
        return f"the queue {queue.alias or queue.name!r}"
    return f"the exchange {route.exchange!r} with the routing key {route.routing_key!r}"
