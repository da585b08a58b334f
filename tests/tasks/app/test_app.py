import pickle
from unittest import mock

import pytest

from leveret.tasks import App, Task, current_app, shared_task
from leveret.tasks.app import base
from leveret.tasks.support import current


def in_context(text):
    class InContext(Task):
        def __call__(self, *args):
            return f"{text}: {self.run(*args)}"

    return InContext


def test_shared_tasks_take_the_class_of_the_current_apps_tasks(monkeypatch):
    monkeypatch.setattr(current, "_apps", [])
    monkeypatch.setattr(base, "_shared_tasks", {})  # those of other tests keep their class

    @shared_task(name="test_app.early")
    def early():
        return "early"

    app = App("web", task_cls=in_context("flask"))

    @shared_task(name="test_app.late")
    def late():
        return "late"

    assert ("flask: early", "flask: late") == (early(), late())
    assert {"test_app.early", "test_app.late"} <= set(app.tasks)

    app.Task = in_context("other")

    assert "other: early" == early()
    assert ("early", "late") == tuple(
        type(app.tasks[f"test_app.{one}"]).__name__ for one in ("early", "late")
    )


def test_the_programs_own_app_takes_the_place_of_the_default_one(monkeypatch):
    monkeypatch.setattr(current, "_apps", [])
    monkeypatch.setattr(current, "_fallback_apps", [])

    assert "default" == current_app.main
    app = App("web")

    assert app is current_app._get_current_object()
    assert isinstance(current_app, App)


def test_the_default_app_gives_shared_tasks_its_class_too(monkeypatch):
    monkeypatch.setattr(current, "_apps", [])
    monkeypatch.setattr(current, "_fallback_apps", [])
    monkeypatch.setattr(base, "_shared_tasks", {})

    @shared_task(name="test_app.before")
    def before():
        return "before"

    current_app.Task = in_context("flask")

    @shared_task(name="test_app.after")
    def after():
        return "after"

    assert ("flask: before", "flask: after") == (before(), after())


def test_an_app_travels_with_the_settings_that_were_changed():
    app = App("web", set_as_current=False, task_default_queue="feeds")

    found = pickle.loads(pickle.dumps(app))

    assert ("web", "feeds") == (found.main, found.conf.task_default_queue)


def test_an_app_has_the_tasks_of_the_programs_other_apps_with_a_class_of_its_own():
    first = App(set_as_current=False)

    @first.task(name="test_app.greet")
    def greet():
        return "hello"

    @first.task(name="test_app.own", shared=False)
    def own():
        return "own"

    second = App("worker", set_as_current=False)
    second.Task = in_context("flask")
    second.finalize()

    assert ("hello", "flask: hello") == (greet(), second.tasks["test_app.greet"]())
    assert "test_app.own" not in second.tasks


def test_a_periodic_task_may_be_a_task_itself(app):
    @app.task(name="greet")
    def greet(name="hare"):
        return name

    app.add_periodic_task(10.0, greet, name="often")
    app.add_periodic_task(10.0, greet.s("fox"), name="fox")

    assert [(), ("fox",)] == [tuple(one["args"]) for one in app.periodic.values()]


def test_the_processes_of_a_worker_import_what_its_command_includes(app, monkeypatch):
    monkeypatch.setenv("LEVERET_INCLUDE", "no_such_module_here, json")

    with pytest.raises(ModuleNotFoundError, match="no_such_module_here"):
        app.import_modules()


def test_a_programs_app_may_have_a_metaclass_of_its_own():
    class Single(type):
        pass

    class Farm(App, metaclass=Single):
        pass

    assert "farm" == Farm("farm", set_as_current=False).main


def test_a_mock_on_the_current_app_can_be_undone(monkeypatch):
    monkeypatch.setattr(current, "_apps", [])
    app = App("farm")

    with mock.patch.object(current_app, "send_task") as send_task:
        assert app.send_task is send_task

    assert "send_task" not in vars(app)
