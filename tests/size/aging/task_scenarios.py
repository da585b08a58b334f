"""The operations of tasks, their results, and remote control."""

from contextlib import suppress

import pytest
import trio

from leveret.tasks import Exchange, FailedCalls, GroupResult, Queue, chord, exceptions, group
from tests.size.aging.farm import DAY_S, YEAR_S, make_app
from tests.size.aging.installation import WORKER, repeats

REPLY = {"destination": [WORKER], "timeout": 60}


@repeats(
    Task="delay apply_async apply retry snooze replace progress update_state send_event",
    App="send_task call",
    AsyncResult="get then",
)
def calls(site):
    tasks = site.app.tasks
    tasks["echo"].apply()
    names = "unique", "ordered", "limited", "debounced", "sharing", "batched"
    results = [tasks[name].delay(site.new_name()) for name in names]
    results += [
        tasks["late"].apply_async(countdown=0.001, expires=YEAR_S, time_limit=YEAR_S),
        site.app.send_task("echo", ["large" * 1000], task_id=site.new_name()),
        site.app.call(tasks["busy"].s()),
    ]
    for result in results:
        result.then(lambda _: None)
        result.get()


@repeats(Task="send", Signature="send", App="open call_async")
async def async_calls(site):
    app = site.async_app
    echo = app.tasks["echo"]
    await (await echo.s().set(task_id=site.new_name()).send())
    await (await app.call_async(echo.s()))
    async with app.open():
        await (await echo.send())
    with trio.move_on_after(0.002):
        await app.AsyncResult(site.new_name())


@repeats(App="pipeline", Pipeline="flush")
def pipelines(site):
    with site.app.pipeline() as pipeline:
        result = site.app.tasks["echo"].delay()
        pipeline.flush()
    result.get()


@repeats(Pipeline="flush_async")
async def async_pipelines(site):
    async with site.async_app.pipeline() as pipeline:
        result = await site.async_app.tasks["echo"].send()
        await pipeline.flush_async()
    await result


@repeats(Task="apply_async")
def calls_to_new_queues(site):
    name = site.new_name()
    site.app.tasks["echo"].apply_async(queue=name)
    site.blocking_channel.delete_queue(name)
    site.blocking_channel.delete_exchange(name)


@repeats(App="close")
def short_lived_callers(site):
    app = make_app(site.url)
    app.tasks["echo"].delay().get()
    app.close()


@repeats(
    Signature="delay apply_async apply",
    Task="add_to_chord map starmap chunks",
    group="apply_async",
    xmap="apply_async",
)
def canvases(site):
    echo = site.app.tasks["echo"]
    echo.s().apply()
    header = [site.app.tasks["extend"].s(), echo.map([1]) | echo.starmap([[1]])]
    chord(header, echo.s()).delay().get()
    chord((echo.s() for _ in range(1)), echo.s()).delay().get()
    echo.map([1]).apply_async().get()
    echo.chunks([[1]], 1).apply_async().get()


@repeats(
    AsyncResult="""exists ready successful failed maybe_throw forget collect get_leaf iterdeps
    build_graph""",
    GroupResult="""save restore delete get iterate iter_native ready waiting successful failed
    completed_count maybe_throw forget iterdeps""",
)
def results(site):
    app = site.app
    name = site.new_name()
    with suppress(exceptions.TimeoutError):
        app.AsyncResult(site.new_name()).get(timeout=0.002)
    app._results.store(name, 1)
    assert 1 == app._results.look_up(name).result
    assert app.AsyncResult(name).exists()
    app._results.forget(name)
    sent = group(app.tasks["echo"].s(1)).apply_async()
    sent.save()
    saved = GroupResult.restore(sent.id, app=app)
    assert [1] == saved.get() == list(saved.iterate())
    assert (1, 1, False) == (
        len(list(saved.iter_native())),
        saved.completed_count(),
        saved.waiting(),
    )
    for result in saved, saved[0]:
        assert (True, True, False) == (result.ready(), result.successful(), result.failed())
        assert len(list(result.collect())) == len(list(result.iterdeps()))
        result.maybe_throw()
        result.get_leaf()
        result.build_graph()
    saved.delete()
    saved.forget()


@repeats(FailedCalls="rerun discard")
def failures(site):
    tasks = site.app.tasks
    with pytest.raises(Exception, match="a fox"):
        chord([tasks["fail"].s()], tasks["echo"].s().on_error(tasks["echo"].si())).delay().get()
    with pytest.raises(ValueError, match="a fox"):
        tasks["fail"].delay().get()
    failed = FailedCalls(site.app, task="fail")
    failed.discard()
    failed.rerun()


@repeats(AsyncResult="follow", Control="terminate")
def followers(site):
    result = site.app.tasks["hang"].delay()
    next(update for update in result.follow() if update.state == "HANGING")
    site.app.control.terminate(result.id)
    assert list(result.follow())[-1].is_final
    next(iter(site.app.AsyncResult(site.new_name()).follow()))


@repeats(Task="emit", AsyncResult="output")
def outputs(site):
    for ignore_result in False, True:
        result = site.app.tasks["speak"].apply_async(ignore_result=ignore_result)
        assert ["hare"] == [entry.value for entry in result.output()]


@repeats(Control="revoke", AsyncResult="revoke", GroupResult="revoke")
def revocations(site):
    tasks = site.app.tasks
    tasks["unique"].apply_async([site.new_name()], countdown=40 * DAY_S).revoke()
    group(tasks["echo"].s().set(countdown=YEAR_S)).delay().revoke()
    finished = tasks["echo"].delay()
    finished.get()
    site.app.control.revoke(finished.id)


@repeats(Control="revoke_by_stamped_headers", AsyncResult="revoke_by_stamped_headers")
def open_revocations(site):
    """Nobody knows that these calls can't come any more."""
    result = site.app.AsyncResult(site.new_name())
    result.revoke()
    result.revoke_by_stamped_headers({"customer": site.new_name()})


@repeats(DynamicSchedule="set remove ask pause resume run_now show reset")
def timetable(site):
    entries = site.app.timetable
    name = site.new_name()
    entries.set(name, YEAR_S, site.app.signature("echo"))
    assert [name] == [entry["name"] for entry in entries.ask().get()]
    entries.pause(name)
    entries.run_now(name).get()
    assert entries.show(name)["paused"]
    entries.resume(name)
    with suppress(exceptions.OperationalError):  # it isn't in the code
        entries.reset(name)
    entries.remove(name)


@repeats(Limit="pause resume set reset")
def limits(site):
    api = site.app.limit("api", at_most=1)
    api.pause(DAY_S)
    api.resume()
    api.set(at_most=2)
    api.reset()


@repeats(Limit="pause_async resume_async set_async reset_async")
async def async_limits(site):
    api = site.async_app.limit("api", at_most=1)
    await api.pause_async(DAY_S)
    await api.resume_async()
    await api.set_async(at_most=2)
    await api.reset_async()


@repeats(
    Control="""ping broadcast rate_limit time_limit add_consumer cancel_consumer pool_grow
    pool_shrink autoscale heartbeat enable_events disable_events shutdown purge""",
    tasks_Queue="queue_declare get purge delete",
    Exchange="declare delete",
    App="connection connection_or_acquire producer_or_acquire",
)
def commands(site):
    app = site.app
    name = site.new_name()
    control = app.control
    control.rate_limit("echo", None)
    control.time_limit("echo", YEAR_S)
    control.pool_grow()
    control.pool_shrink()
    control.autoscale(4, 4)
    control.enable_events()
    control.heartbeat()
    control.disable_events()
    control.shutdown(name)
    control.broadcast(name)
    control.purge()
    assert app.connection().ensure_connection().connected
    assert control.ping(**REPLY)
    assert control.add_consumer(name, reply=True, **REPLY)
    assert control.cancel_consumer(name, reply=True, **REPLY)
    with (
        app.connection() as connection,
        app.connection_or_acquire(),
        app.producer_or_acquire() as producer,
    ):
        producer.publish(1, "log")
        channel = connection.default_channel
        queue = Queue(name).bind(channel)
        exchange = Exchange(name).bind(channel)
        exchange.declare()
        queue.queue_declare(passive=True)
        queue.get()
        queue.purge()
        queue.delete()
        exchange.delete()


QUESTIONS = """active active_queues clock conf ping query_task registered report reserved revoked
    scheduled stats"""


@repeats(Control="inspect", Inspect=f"ask {QUESTIONS}")
def inspections(site):
    inspector = site.app.control.inspect(**REPLY)
    for question in QUESTIONS.split():
        assert getattr(inspector, question)()
