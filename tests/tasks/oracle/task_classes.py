"""Generates tasks, and looks at their classes as add-ons do."""

import inspect
from abc import ABC, abstractmethod

from tests.tasks.oracle.comparison import Comparison
from tests.tasks.oracle.offline import offline, some

OPTIONS = {"max_retries": [7], "colour": ["brown"], "_secret": [1], "parser": [int]}
ATTRIBUTES = (*OPTIONS, "name", "__name__", "__module__", "__doc__", "_decorated", "serializer")


def generate(rng):
    return {
        "options": some(rng, 0.5, bind=[True], serializer=["pickle"], **OPTIONS),
        "annotations": some(rng, 0.3, max_retries=[9]),
        "base": rng.choice(["option", "app.Task", "app.Task later"]),
    }


def export(first, course=3):
    """Export a course."""
    return course


def observe(library, case):
    with offline(library, {"task_annotations": {"export": case["annotations"]}}) as made:

        class Tracked(made.app.Task, ABC):
            @abstractmethod
            def run(self): ...

        options = case["options"] | ({"base": Tracked} if case["base"] == "option" else {})
        if case["base"] == "app.Task":
            made.app.Task = Tracked
        task = made.app.task(name="export", shared=False, **options)(export)
        if case["base"] == "app.Task later":
            made.app.Task = Tracked
        kind = task.__class__
        seen = {name: getattr(kind, name, None) for name in ATTRIBUTES}
        functions = kind.run, kind.__wrapped__, task.run, task.__wrapped__
        seen["signatures"] = [str(inspect.signature(function)) for function in functions]
        seen["family"] = issubclass(kind, Tracked), kind.app is made.app
        seen["values"] = task(5), kind().run(5)
        kind.run = lambda *_: "patched"
        kind.max_retries = 11
        return seen | {"after a change of the class": (task(5), task.max_retries)}


COMPARISON = Comparison(
    generate,
    observe,
    {
        "A task's attribute that only a setting defines, such as `serializer`": lambda found: (
            (found.aspect, found.celery, found.leveret) == ("serializer", "json", None)
        )
    },
)
