"""A worker in Celery mode refuses a `result_backend` that it can't write to."""

import subprocess
import sys

import pytest

from leveret.tasks import App
from leveret.tasks.compat.worker_internals import check_result_backend
from leveret.tasks.config import dialects
from leveret.tasks.exceptions import ImproperlyConfigured


@pytest.fixture
def celery_mode(monkeypatch):
    monkeypatch.setattr(dialects, "current", dialects.CELERY)


@pytest.mark.usefixtures("celery_mode")
@pytest.mark.parametrize(
    "backend", ["redis://:secret@cache/0", "db+sqlite:///a.db", "shop.stores:Own", "django-db"]
)
def test_another_store_is_refused_with_the_remedy(backend, monkeypatch):
    monkeypatch.delitem(sys.modules, "django.apps", raising=False)

    with pytest.raises(ImproperlyConfigured, match='result_backend = "leveret://"') as refusal:
        check_result_backend(App(backend=backend))

    assert "secret" not in str(refusal.value)


@pytest.mark.usefixtures("celery_mode")
@pytest.mark.parametrize("backend", [None, "rpc://", "leveret://", "disabled"])
def test_the_broker_is_accepted(backend):
    assert check_result_backend(App(backend=backend)) is None


def test_outside_celery_mode_any_store_means_the_broker():
    assert check_result_backend(App(backend="redis://cache/0")) is None


@pytest.mark.slow
def test_the_command_ends_before_it_connects(tmp_path):
    (tmp_path / "shop.py").write_text("import celery\napp = celery.Celery(backend='redis://')")
    command = [sys.executable, "-m", "leveret.cli.main", "worker", "-A", "shop", "--as-celery"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode
    assert "can't write to the result_backend 'redis'" in done.stderr
    assert "Traceback" not in done.stderr
