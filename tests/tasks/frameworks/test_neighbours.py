"""A worker beside other loggers, and with the threads of free-threaded Python."""

import re
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

MANUAL = (Path(__file__).parents[3] / "docs/reference/workers.md").read_text(encoding="utf-8")
ADVICE = {
    "loguru": (r"(?s)add a sink:\n\n```\w+\n(.*?)```", "logger"),
    "structlog": (r"`(structlog\.configure.*?)`", "structlog.get_logger()"),
}
APP = 'app = Celery("proj", task_keep_logs=True)'


@pytest.mark.parametrize("library", ADVICE)
def test_a_line_is_kept_with_the_manuals_advice(celery_project, library):
    pytest.importorskip(library)
    pattern, logger = ADVICE[library]
    celery_project.define(
        f"import {library}",
        re.search(pattern, MANUAL)[1],
        APP,
        f"""
        @app.task
        def convert():
            {logger}.warning("blank")
            raise ValueError
        """,
    )
    celery_project.start("worker", "-c", "1")

    shown = celery_project.call(
        """
        from leveret.cli.main import main
        import sys
        (call := convert.delay()).get(propagate=False)
        sys.argv[1:] = ["result", call.id, "-A", "proj"]
        try:
            main()
        except SystemExit:
            pass
        """
    )

    assert 1 == sum("blank" in word for word in shown), shown


def test_a_shared_thread_belongs_to_no_call(celery_project):
    celery_project.define(
        APP,
        """
        from concurrent.futures import ThreadPoolExecutor
        from contextvars import copy_context
        pool = ThreadPoolExecutor(1)

        @app.task(bind=True)
        def look(self):
            def is_in_call():
                return bool(self.request.id)
            passed_on = pool.submit(copy_context().run, is_in_call).result()
            return passed_on, pool.submit(is_in_call).result()
        """,
    )
    leveret = str(Path(sys.executable).with_name("leveret"))
    celery_project.start_python(
        "-X", "thread_inherit_context=1", leveret, "worker", "--as-celery", "-A", "proj", "-c", "1"
    )

    assert ["True", "False"] == celery_project.call("print(*look.delay().get())")
