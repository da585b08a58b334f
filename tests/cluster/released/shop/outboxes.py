"""An old release leaves rows in both outboxes while it has no broker. Today's sends them."""

import json
import os
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction
from shop import IS_OLD, add, app, total
from sqlalchemy import MetaData, create_engine
from sqlalchemy.orm import Session

from leveret.tasks import chord
from leveret.tasks.sqlalchemy import Outbox

settings.configure(
    INSTALLED_APPS=["leveret.tasks.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}},
)
django.setup()
call_command("migrate", verbosity=0)
engine = create_engine("sqlite:///sqlalchemy.db")
metadata = MetaData()
outbox = Outbox(app, metadata, engine=engine)
metadata.create_all(engine)

if IS_OLD:
    with Session(engine) as session:
        rows = {
            "sqlalchemy": outbox.delay(session, add, 10, 10),
            "sqlalchemy chain": outbox.call(session, add.s(11, 11) | add.s(1), countdown=60),
            "sqlalchemy chord": outbox.call(
                session, chord([add.s(12, 12), add.s(13, 13)], total.s())
            ),
        }
        session.commit()
    with transaction.atomic():
        rows["django"] = add.delay_on_commit(14, 14)
    Path("rows.json").write_text(json.dumps({name: row.id for name, row in rows.items()}))
    os._exit(0)  # a crash

from leveret.tasks.django.outbox import send_one  # noqa: E402 - Django is ready only now

while outbox.send_one() or send_one(app):
    pass
