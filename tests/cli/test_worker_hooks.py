"""A task sees the same set-up in every pool of a real worker, started with `python -m leveret`."""

import subprocess
import sys
from contextlib import contextmanager
from importlib.util import find_spec

import pytest

from leveret.tasks import App
from tests.support.waiting import WITHIN_S

pytestmark = pytest.mark.slow

PAPER = """
import contextlib, os, pathlib
import click, trio
from leveret.tasks import App, bootsteps, signals

app = App("paper", backend="rpc://")
app.user_options["worker"].add(click.Option(["--ink"], type=click.File()))
app.user_options["preload"].add(click.Option(["--size"]))
made = []
stack = contextlib.AsyncExitStack()

def note(what):
    made.append(what)
    if (jam := pathlib.Path(f"jam in {what}")).exists():
        raise ConnectionRefusedError(jam.name)

@signals.user_preload_options.connect
def preload(options, **_):
    note(options["size"])

@signals.celeryd_init.connect(sender="one@paper")
def init(conf, options, **_):
    note(f"celeryd_init -c {options['concurrency']}")

@signals.celeryd_after_setup.connect
def after_setup(**_):
    note("celeryd_after_setup")

@signals.worker_init.connect
def worker_init(sender, **_):
    note(f"worker_init of {sender.hostname}")

class Step(bootsteps.StartStopStep):
    def __init__(self, worker, size, **_):
        note(f"step for {size}")

class Probe(bootsteps.StartStopStep):
    in_child_processes = False

    def start(self, worker):
        pathlib.Path(f"probe-{os.getpid()}").touch()

app.steps["worker"] |= {Step, Probe}

@signals.worker_init.connect(in_child_processes=False)
def serve_metrics(**_):
    pathlib.Path(f"metrics-{os.getpid()}").touch()

@app.on_startup(in_child_processes=False)
async def register():
    pathlib.Path(f"registered-{os.getpid()}").touch()

@app.on_shutdown(in_child_processes=False)
async def deregister():
    pathlib.Path(f"deregistered-{os.getpid()}").touch()

@app.on_startup
async def open_pool():
    note("on_startup")
    await stack.enter_async_context(trio.open_nursery())

@app.on_shutdown
async def close_pool():
    await stack.aclose()
    pathlib.Path(f"closed-{os.getpid()}").touch()

@signals.worker_process_init.connect
def process_init(**_):
    note("worker_process_init")

def look():
    return os.getpid(), made

app.task(name="look")(look)
app.task(name="look in a thread", pool="threads")(look)

@app.task(name="fail")
def fail():
    raise KeyError

@app.task(name="errback")
def errback(request, error, traceback):
    pathlib.Path("errback").write_text(",".join(made))

app.conf.worker_max_tasks_per_child = 1
app.conf.task_async_library = "trio"
"""
STEPS = [
    "A4",
    "celeryd_init -c 1",
    "celeryd_after_setup",
    "worker_init of one@paper",
    "step for A4",
    "on_startup",
    "worker_process_init",
]


@pytest.fixture
def paper_worker(leveret_blocking_broker, tmp_path):
    (tmp_path / "paper.py").write_text(PAPER)
    url = leveret_blocking_broker.url
    command = [sys.executable, "-m", "leveret", "-b", url, "worker", "-A", "paper", "-c", "1"]
    command += ["-n", "one@paper", "--size", "A4", "--ink", "paper.py"]

    @contextmanager
    def run(*options):
        with (
            App(broker=url, backend="rpc://", set_as_current=False) as app,
            subprocess.Popen([*command, *options], cwd=tmp_path) as worker,
        ):
            try:
                yield lambda name, **more: app.send_task(name, **more).get(timeout=WITHIN_S)
            finally:
                worker.terminate()

    return run


@pytest.mark.parametrize("pool", ["threads", "processes", "prefork"])
def test_a_child_has_the_set_up_of_its_worker(paper_worker, tmp_path, pool):
    with paper_worker("-P", pool) as call:
        worker_pid, in_worker = call("look in a thread")
        child_pid, in_child = call("look", time_limit=300)

    assert worker_pid != child_pid
    assert STEPS == in_worker == in_child
    assert (tmp_path / f"closed-{child_pid}").exists()
    for name in ("probe", "metrics", "registered", "deregistered"):
        assert [f"{name}-{worker_pid}"] == [one.name for one in tmp_path.glob(f"{name}-*")]


def test_a_hook_stays_out_of_a_child_whose_handler_calls_eagerly(paper_worker, tmp_path):
    warm_up = """
@signals.worker_init.connect
def warm_up(**_):
    app.tasks["look"].apply()

stack.enter_async_context = lambda _: trio.sleep(0)
"""
    (tmp_path / "paper.py").write_text(PAPER + warm_up)
    with paper_worker() as call:
        worker_pid, _ = call("look in a thread")
        call("look", time_limit=300)

    assert [f"registered-{worker_pid}"] == [one.name for one in tmp_path.glob("registered-*")]


def test_a_child_of_the_gevent_pool_runs_the_hooks(paper_worker, tmp_path):
    pytest.importorskip("gevent")
    in_process = 'app.task(name="look in a process", pool="processes")(look)'
    (tmp_path / "paper.py").write_text(PAPER + in_process)
    with paper_worker("-P", "gevent") as call:
        assert STEPS == call("look")[1] == call("look in a process")[1]


EAGER = """
app = App("paper", task_always_eager=True)
made = []

@app.on_startup
async def open_pool():
    made.append("pool")

@app.on_shutdown
async def close_pool():
    print("closed")

@app.task
def look():
    return made

@app.task
async def look_async():
    return made

print(look.delay().get(), look_async.delay().get())
"""
PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


@pytest.mark.parametrize("is_patched_first", [True, False])
@pytest.mark.parametrize("library", PATCHES)
def test_eager_calls_run_in_a_program_whose_threads_are_greenlets(library, is_patched_first):
    if find_spec(library) is None:  # importing eventlet would change this process
        pytest.skip(f"{library} isn't installed")
    lines = ["from leveret.tasks import App", PATCHES[library]]
    program = "\n".join([*(reversed(lines) if is_patched_first else lines), EAGER])

    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=WITHIN_S)

    assert ["['pool'] ['pool']", "closed"] == output.splitlines()


def test_an_errback_has_the_set_up_of_its_task(paper_worker, tmp_path):
    (tmp_path / "paper.py").write_text(PAPER.replace(', pool="threads"', ""))
    with paper_worker("-P", "processes") as call, pytest.raises(KeyError):
        call("fail", link_error={"task": "errback"})

    assert STEPS == (tmp_path / "errback").read_text().split(",")


@pytest.mark.parametrize("step", STEPS[3:])
def test_a_task_fails_with_the_error_of_its_childs_set_up(paper_worker, tmp_path, capfd, step):
    jam = tmp_path / f"jam in {step}"
    with paper_worker() as call:
        call("look")
        jam.touch()
        with pytest.raises(ConnectionRefusedError, match=jam.name):
            call("look", time_limit=300)
        jam.unlink()
        assert STEPS == call("look", time_limit=300)[1]

    assert "in_child_processes=False" in capfd.readouterr().err
