"""A run whose worker's processes get SIGKILL in the middle of a step."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

SHOP = """
import time
from leveret.tasks import App

app = App("shop", broker={url!r}, backend="rpc://", set_as_current=False)


def pay(key, amount):
    with open({notes!r}, "a") as file:
        file.write(f"{{key}} {{amount}}\\n")
    if amount == 2:
        time.sleep(1)
    return amount


@app.task(bind=True)
def charge(self, amount):
    return pay(self.request.id, amount)


@app.workflow
async def order(flow):
    total = await flow.call(charge, 1)
    total += await flow.call(pay, flow.key, 2)
    total += await flow.wait_for("more")
    return total + await flow.call(charge, 3)
"""


@contextmanager
def worker():
    command = [sys.executable, "-m", "leveret.cli.main", "worker", "-A", "shop", "-c", "2"]
    started = subprocess.Popen(command, process_group=0)
    try:
        yield started
    finally:
        if started.poll() is None:
            started.terminate()
        started.wait(60)


def test_a_run_goes_on_in_another_process_with_the_same_keys(
    leveret_blocking_broker, tmp_path, monkeypatch
):
    notes = tmp_path / "notes"
    notes.touch()
    text = SHOP.format(url=leveret_blocking_broker.url, notes=str(notes))
    (tmp_path / "shop.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    import shop  # noqa: PLC0415 - made here

    try:
        run = shop.order.start("order-7")
        with worker() as first:
            while len(notes.read_text().splitlines()) < 2:
                time.sleep(0.01)
            os.killpg(first.pid, signal.SIGKILL)
        run.signal("more", 10)
        with worker():
            assert 16 == run.result(60)
            assert 16 == shop.order.start("order-7").result(60)
            assert "SUCCESS" == run.status()
    finally:
        shop.app.close()
        del sys.modules["shop"]

    said = [line.split() for line in notes.read_text().splitlines()]
    assert ["1", "2", "2", "3"] == [amount for _, amount in said]
    assert 3 == len({key for key, _ in said})
