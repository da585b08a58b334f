"""A Celery application that notes each task that it runs. `test_move_under_load.py` starts it."""

import os
from pathlib import Path

from celery import Celery

app = Celery("move_app")
app.conf.update(task_acks_late=True, broker_transport_options={"confirm_publish": True})


@app.task(name="note")
def note(number: int) -> None:
    with Path(os.environ["MOVE_NOTES"]).open("a") as notes:
        notes.write(f"{number}\n")
