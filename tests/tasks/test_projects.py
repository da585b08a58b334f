"""Small projects in the shapes that people have: they import Celery, and Leveret runs them."""

import json
import subprocess
import sys
import textwrap

SETTINGS = """
    SECRET_KEY = "hare"
    ROOT_URLCONF = "shop.urls"
    USE_TZ = True
    TIME_ZONE = "Europe/Berlin"
    INSTALLED_APPS = [
        "django.contrib.contenttypes", "django_celery_beat", "django_celery_results", "orders"
    ]
    DATABASES = {
        "default": {
            "ENGINE": "django.db.backends.sqlite3", "NAME": "db",
            # SQLite refuses at once to make a reading transaction a writing one.
            "OPTIONS": {"timeout": 20, "transaction_mode": "IMMEDIATE"},
        }
    }
    CELERY_RESULT_BACKEND = "django-db"
    CELERY_RESULT_EXTENDED = True
    CELERY_BEAT_SCHEDULER = "django_celery_beat.schedulers:DatabaseScheduler"
    CELERY_BEAT_MAX_LOOP_INTERVAL = 1
"""
APP = """
    import os
    from celery import Celery
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
    app = Celery("shop")
    app.config_from_object("django.conf:settings", namespace="CELERY")
    app.autodiscover_tasks()
"""
TASKS = """
    from celery import shared_task
    from celery.exceptions import Ignore

    @shared_task(bind=True)
    def count(self):
        self.update_state(state="COUNTING", meta={"hares": 3})
        raise Ignore

    @shared_task
    def pack(number):
        return {"packed": number}

    @shared_task
    def lose(number):
        raise LookupError(number)
"""

LATER = """
    from celery import shared_task

    @shared_task
    def send(number):
        return {"sent": number}
"""
"""Tasks in a module that nothing imports but a view, as many projects have them."""


def write(folder, files):
    for name, text in files.items():
        path = folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(textwrap.dedent(text))


def run(folder, program):
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 == done.returncode, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def test_a_django_project_with_its_results_and_schedules_in_the_database(
    tmp_path, leveret_blocking_broker, monkeypatch
):
    write(
        tmp_path,
        {
            "shop/__init__.py": "from .celery import app",
            "shop/celery.py": APP,
            "shop/settings.py": SETTINGS,
            "orders/__init__.py": "",
            "orders/tasks.py": TASKS,
            "orders/later.py": LATER,
            "shop/urls.py": "from orders import later; urlpatterns = []",
        },
    )
    monkeypatch.setenv("CELERY_BROKER_URL", leveret_blocking_broker.url)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")

    told = run(
        tmp_path,
        """
        from leveret.tasks import install_as_celery
        install_as_celery()

        import json, time
        import django
        django.setup()
        from celery.contrib.testing.worker import start_worker
        from django.core.management import call_command
        from django.test import override_settings
        from django_celery_beat.models import IntervalSchedule, PeriodicTask
        from django_celery_results.models import GroupResult, TaskResult
        from orders.tasks import count, lose, pack
        from shop import app

        def stored(**fields):
            deadline = time.monotonic() + 30
            while not (found := list(TaskResult.objects.filter(**fields))):
                assert time.monotonic() < deadline
                time.sleep(0.1)
            return found[0]

        call_command("migrate", verbosity=0)
        app.import_modules()
        with start_worker(app, beat=True):
            called, lost = pack.delay(7), lose.delay(8)
            value = called.get(timeout=30)
            sent = app.send_task("orders.later.send", [6]).get(timeout=30)
            found = [stored(task_id=one.id, status__in=["SUCCESS", "FAILURE"])
                     for one in (called, lost)]
            counted = stored(task_id=count.delay().id, status="COUNTING").result
            app.GroupResult("both", [called, lost]).save()
            # As somebody does it in the admin's pages.
            often = IntervalSchedule.objects.create(every=1, period="seconds")
            PeriodicTask.objects.create(
                name="often", task="orders.tasks.pack", args="[9]", interval=often)
            ticked = stored(periodic_task_name="often", status="SUCCESS")
        with override_settings(CELERY_TASK_ALWAYS_EAGER=True, CELERY_TASK_STORE_EAGER_RESULT=True):
            eager = json.loads(stored(task_id=pack.delay(10).id).result)
        print(json.dumps([
            sent, value, [(one.status, one.result, one.task_args) for one in found],
            ticked.result, eager, str(app.timezone), counted, GroupResult.objects.get().group_id,
        ]))
        """,
    )

    sent, value, found, ticked, eager, zone, counted, saved = told
    assert ('{"hares":3}', "both") == (counted, saved)
    assert {"sent": 6} == sent
    assert ({"packed": 7}, {"packed": 10}, "Europe/Berlin") == (value, eager, zone)
    assert ["SUCCESS", '{"packed":7}', '"(7,)"'] == found[0]
    assert ["FAILURE", "LookupError"] == [found[1][0], json.loads(found[1][1])["exc_type"]]
    assert '{"packed":9}' == ticked
