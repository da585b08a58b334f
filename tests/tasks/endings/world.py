"""Three nodes in memory, with workers and callers. It tells a `Model` all that happens."""

from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from math import inf
from typing import NamedTuple

import trio

from leveret.client import ClientError, NotFound, Properties, connect
from leveret.tasks import App, chain, chord, group
from leveret.tasks.exceptions import ChordError, OperationalError, TaskRevokedError
from leveret.tasks.workflows.errors import Cancelled
from tests.support.http_api import managed
from tests.tasks.workflows.lives import Life

from .blocking import LoopLink
from .jobs import FAILURE, NO_END, REVOKED, SUCCESS
from .model import UNKNOWN, Call, Model, Task
from .readers import end_of
from .scenario import LoggedBugs

QUEUES = "celery", "backlog"
"""Each has at most one worker. That of `backlog` isn't running at first."""
NODE_AWAY_S = 1
QUIET_S = 4
"""Longer than any countdown, task or sleep of a run."""
TAKEOVER_S = 12
"""Longer than a lost worker keeps its calls."""
PATIENCE_S = 60
"""How long a request or a reader may take, in virtual time."""


class Job(NamedTuple):
    handle: object
    calls: list[Call]


class World:
    def __init__(self, result_expires_s):
        self.model = Model(result_expires_s)
        self.bugs = LoggedBugs()
        self.jobs = []
        self.workers = {}
        self.limited_queues = set()
        self.failing_node = None
        self.killed_s = -inf
        """When a worker was last killed."""
        self.links = {}

    @asynccontextmanager
    async def open(self, seed):
        async with AsyncExitStack() as stack:
            self.here = await stack.enter_async_context(managed(3, seed=seed))
            self.connection = await stack.enter_async_context(connect(self.here.cluster.url))
            self.sender = await stack.enter_async_context(self.open_app())
            self.onlooker = await stack.enter_async_context(self.open_app())
            self.nursery = await stack.enter_async_context(trio.open_nursery())
            await self.start_worker("celery")
            yield
            for life in self.workers.values():
                life.kill()
            self.nursery.cancel_scope.cancel()

    # The app

    def make_app(self):
        app = App("office", broker=self.here.cluster.url, backend="rpc://", set_as_current=False)
        app.conf.result_expires = self.model.result_expires_s

        @app.task(name="work", shared=False)
        async def work(number, step=0):
            call = self.model.calls[number]
            self.model.start(call, step)
            await trio.sleep(call.task.work_s)
            if call.task.fails and not call.is_rerun:
                call.outcomes.add(FAILURE)
                raise ValueError("a fox")
            if step or not call.task.is_workflow:
                call.outcomes.add(SUCCESS)

        @app.workflow(name="order")
        async def order(flow, number, queue):
            for step in range(2):
                await flow.call(work.si(number, step).set(queue=queue))
                await flow.sleep(2)

        app.order = order
        return app

    @asynccontextmanager
    async def open_app(self):
        app = self.make_app()
        async with app.open() as transport:
            self.links[app] = app._transports._blocking = LoopLink(transport)
            yield app

    # Requests

    async def repeat(self, request):
        """Repeat a request that has failed because of a fault, as a user would."""
        with trio.fail_after(PATIENCE_S):
            while True:
                with suppress(ClientError, OperationalError, ConnectionError):
                    return await request()
                await trio.sleep(0.5)

    async def http(self, method, path, body=None):
        """Return the fields of the answer, or None if there is no such thing."""

        async def request():
            node = 2 if self.failing_node == 1 else 1
            answer = await self.here.nodes[node].call(method, f"/api/{path}", body)
            if answer.status == 503:
                raise ConnectionError
            return None if answer.status == 404 else answer.fields

        return await self.repeat(request)

    async def amqp(self, method, *args, **options):
        async def request():
            with suppress(NotFound):
                async with self.connection.channel() as channel:
                    await getattr(channel, method)(*args, **options)

        await self.repeat(request)

    # Sending

    def build(self, job, shape, predecessors):
        """Return a shape's signature, and the calls for which its successors wait."""
        if isinstance(shape, Task):
            call = self.model.add(job, shape, predecessors)
            if shape.is_workflow:
                return self.sender.order.s(call.number, shape.queue).set(immutable=True), [call]
            signature = self.sender.tasks["work"].si(call.number)
            signature.set(queue=shape.queue, countdown=shape.countdown_s, expires=shape.expires_s)
            return signature.set(unique_key="key") if shape.is_unique else signature, [call]
        kind, parts = shape
        if kind == "chord":
            header, last = self.build(job, ("group", parts[:-1]), predecessors)
            body, last = self.build_part(job, parts[-1], last)
            return chord(header, body), last
        signatures = []
        last = []
        for part in parts:
            signature, ends = self.build_part(job, part, (kind == "chain" and last) or predecessors)
            signatures.append(signature)
            last = ends if kind == "chain" else last + ends
        return (chain if kind == "chain" else group)(signatures), last

    def build_part(self, job, shape, predecessors):
        signature, last = self.build(job, shape, predecessors)
        if isinstance(shape, Task):
            last[0].id = signature.freeze().id
        return signature, last

    async def send(self, shape):
        first = len(self.model.calls)
        signature, _ = self.build(first, shape, [])
        calls = self.model.calls[first:]
        self.model.note(f"is the first of {shape}", calls[0])
        for call in calls:
            call.may_be_stopped |= call.task.queue in self.limited_queues
        has_ended = {call.id for call in self.model.calls if call.ended_s is not None}
        try:
            handle = await self.sender.call_async(signature)
        except OperationalError as error:
            self.model.note(f"is refused: {error}", calls[0])
            return
        if isinstance(shape, Task):
            is_duplicate = any(call.id == handle.id for call in self.model.calls)
            self.model.require(handle.id not in has_ended, "a final state frees the key", calls[0])
            if is_duplicate:
                calls[0].forbidden_by = "it was dropped as a duplicate"
                return
            calls[0].id = handle.id
        self.jobs.append(Job(handle, calls))
        for call in calls:
            call.is_accepted = True
            is_waiting = call.task.queue not in self.workers and not call.predecessors
            is_plain = not (call.task.is_workflow or call.task.is_unique or call.may_be_stopped)
            call.is_untouched = is_waiting and is_plain
            self.nursery.start_soon(self.await_result, call, "the sender", self.sender)
            self.nursery.start_soon(self.await_result, call, "an onlooker", self.onlooker)

    async def publish_ordinary_message(self, queue):
        self.model.note(f"{queue} gets an ordinary message")
        properties = Properties(content_type="application/json")
        await self.amqp("publish", b'{"hello": 1}', queue, properties=properties, mandatory=False)

    # Reading

    async def await_result(self, call, reader, app, *, is_last=False):
        state = NO_END
        call.waiting_readers.add(reader)
        with trio.move_on_after(PATIENCE_S if is_last else inf):
            result = app.AsyncResult(call.id)
            try:
                await result
                state = SUCCESS
            except TaskRevokedError:  # A chord's body that is a group fails with its part's error.
                state = FAILURE if app._results.cache.status(call.id) == FAILURE else REVOKED
            except ValueError, ChordError, Cancelled:
                state = FAILURE
            except LookupError:
                state = UNKNOWN
        call.waiting_readers.remove(reader)
        self.model.read(call, reader, state, is_last=is_last)

    async def ask_api(self, call, *, is_last=False):
        while not (shown := await self.http("GET", f"tasks/%2F/{call.id}"))["is_complete"]:  # noqa: ASYNC110
            await trio.sleep(0.5)
        state = end_of(shown["state"]) if shown["state"] else UNKNOWN
        if call.is_untouched:
            self.model.require(shown["queue"] == call.task.queue, "a waiting call is found", call)
        if is_last or state != UNKNOWN:  # A call that is on its way may be nowhere for a moment.
            self.model.read(call, "the HTTP API", state, is_last=is_last)

    async def look(self, job):
        for call in job.calls:
            await self.ask_api(call)

    # Stopping calls

    def expose(self, calls):
        for call in calls:
            call.is_untouched = False
            call.may_be_stopped |= call.ended_s is None

    async def revoke(self, job, way):
        self.model.note(f"is revoked with its job by {way}", job.calls[0])
        await self._revoke(job.calls, way, job.handle.id, job.handle)

    async def revoke_part(self, job, call, way):
        self.model.note(f"is revoked by {way}", call)
        if call.id == job.handle.id:
            await self._revoke(job.calls, way, call.id)
        else:
            await self._revoke([call], way, call.id)

    async def _revoke(self, calls, way, id_, handle=None):
        self.expose(calls)
        for call in calls:
            call.is_revoked = True
        if way == "the HTTP API":
            await self.http("POST", f"tasks/%2F/{id_}/revoke", {})
        elif way == "its handle":
            await self.repeat(partial(self.links[self.sender].call, handle.revoke))
        else:
            revoke = self.onlooker.AsyncResult(id_).revoke
            await self.repeat(partial(self.links[self.onlooker].call, revoke))
        self.model.note("is past its revoke", calls[0])
        for call in calls:
            call.forbidden_by = "its revoke has returned"

    def calls_of(self, queue):
        return [call for call in self.model.calls if call.task.queue == queue]

    async def remove(self, queue, way):
        self.model.note(f"{queue}: {way}")
        removed = [call for call in self.calls_of(queue) if call.is_untouched]
        if "delet" in way:
            self.note_deletion(queue)
        self.expose(self.calls_of(queue))
        path = f"queues/%2F/{queue}"
        if way in {"purge_queue", "delete_queue"}:
            await self.amqp(way, queue)
        elif way == "DELETE contents":
            await self.http("DELETE", f"{path}/contents")
        elif way == "POST purge":
            await self._confirm(f"{path}/selection", f"{path}/purge", "bounds")
        else:
            await self._confirm(f"{path}/deletion", f"{path}/deletion")
        for call in removed:
            call.forbidden_by = "its message was removed"

    def note_deletion(self, queue):
        is_dead = trio.current_time() < self.killed_s + TAKEOVER_S
        is_cut_off = queue in self.workers and bool(self.failing_node)
        for call in self.calls_of(queue):
            if call.ended_s is None and not call.is_untouched:
                call.has_lost_queue = True
                call.may_be_lost |= is_cut_off or (is_dead and call.may_repeat)

    async def _confirm(self, preview_path, path, *fields):
        """Remove what a preview shows, as the management page does."""
        if preview := await self.http("GET", preview_path):
            body = {name: preview[name] for name in ("queue_id", *fields)}
            while (await self.http("POST", path, body) or {}).get("has_more"):
                pass

    async def limit(self, queue, definition):
        self.model.note(f"{queue} gets the policy {definition}")
        self.expose(self.calls_of(queue))
        self.limited_queues.add(queue)
        policy = {"pattern": f"^{queue}$", "definition": definition, "apply-to": "queues"}
        await self.http("PUT", f"policies/%2F/{queue}", policy)

    async def lift_limit(self, queue):
        self.model.note(f"{queue} loses its policy")
        await self.http("DELETE", f"policies/%2F/{queue}")
        await trio.sleep(2 * NODE_AWAY_S)  # Until then, a node may not know.
        self.limited_queues.remove(queue)

    # Reruns

    @property
    def failed_calls(self):
        return [
            call
            for call in self.model.calls
            if FAILURE in call.outcomes and FAILURE in call.answers.values()
            if not (call.is_rerun or call.forbidden_by or call.task.is_workflow)
            if call.task.queue not in self.limited_queues
        ]

    async def rerun(self, call):
        self.model.note("is run again", call)
        await self.amqp("declare_queue", call.task.queue, durable=True)
        self.model.rerun(call)
        for queue in self.limited_queues:
            self.expose(self.calls_of(queue))
        path = f"failed-calls/%2F/{call.task.queue}/rerun"
        await self.http("POST", path, {"id": call.id})

    # Faults

    async def start_worker(self, queue):
        self.model.note(f"the worker of {queue} starts")
        for call in self.calls_of(queue):
            call.is_untouched = False
        life = Life(self.make_app(), queues=[queue], hostname=f"{queue}@office")
        await self.nursery.start(life.run)
        self.workers[queue] = life

    async def end_worker(self, queue, way):
        self.model.note(f"the worker of {queue} gets a {way}")
        if way == "kill":
            self.killed_s = trio.current_time()
            for call in self.calls_of(queue):
                call.may_repeat = True
                call.may_be_lost |= call.has_lost_queue
        getattr(self.workers.pop(queue), way)()

    async def remove_during_outage(self, queue, way):
        """Remove a queue's calls once its worker, which is cut off, has lost them."""
        self.model.note(f"the worker of {queue} is cut off")
        for call in self.calls_of(queue):
            call.may_repeat = True
            call.may_be_lost |= call.has_lost_queue
        come_back = self.workers[queue].cut_off()
        await trio.sleep(TAKEOVER_S)
        await self.remove(queue, way)
        await trio.sleep(1)
        come_back()
        await trio.sleep(TAKEOVER_S)

    async def restart_node(self, node, way, turns):
        """Restart a node after some turns of the loop, and so in the middle of the next action."""

        async def restart():
            for _ in range(turns):
                await trio.lowlevel.checkpoint()
            self.model.note(f"node {node} gets a {way}")
            await getattr(self.here.cluster, way)(node)
            await trio.sleep(NODE_AWAY_S)
            await self.here.cluster.start(node)
            self.failing_node = None

        self.failing_node = node
        self.nursery.start_soon(restart)

    # The end

    async def come_to_rest(self):
        """Let every call run that still can, and ask all readers about each."""
        for queue in sorted(self.limited_queues):
            await self.lift_limit(queue)
        for queue in QUEUES:
            if queue not in self.workers:
                await self.start_worker(queue)
        calls = [call for call in self.model.calls if call.is_accepted]
        with trio.move_on_after(PATIENCE_S):
            while any(call.waiting_readers for call in calls):  # noqa: ASYNC110
                await trio.sleep(1)
        await trio.sleep_until(max(self.killed_s + TAKEOVER_S, 0))
        length = None
        while length != (length := len(self.model.log)):  # noqa: ASYNC110
            await trio.sleep(QUIET_S)
        for call in calls:
            self.model.require(not call.waiting_readers, "each waiting reader gets an answer", call)
        async with self.open_app() as newcomer, trio.open_nursery() as nursery:
            for call in calls:
                nursery.start_soon(partial(self.ask_api, call, is_last=True))
                for reader, app in ("the sender, later", self.sender), ("a new app", newcomer):
                    nursery.start_soon(partial(self.await_result, call, reader, app, is_last=True))
