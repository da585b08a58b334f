"""The index of the tasks that runs, locks and chords wait for."""

import pytest
import trio

from leveret.client import Properties, connect
from leveret.jobs.index import task_index
from leveret.jobs.index.task_queues import TaskQueues
from tests.support.http_api import managed


async def test_index_from_an_earlier_leader_hides_no_task(autojump_clock, monkeypatch):
    async with managed(1) as here, connect(here.cluster.url) as client, client.channel() as channel:
        await channel.declare_queue("jobs")
        headers = {"task": "report", "group": "waiting"}
        await channel.publish(b"", "jobs", properties=Properties(headers=headers))
        services = here.parts[1].services
        index = task_index.StepTaskIndex(services, TaskQueues(services))

        # An uncommitted message may be lost, and leave its number to another.
        with monkeypatch.context() as patch:
            patch.setattr(task_index, "_awaited_ids", lambda *_: {"lost"})
            await index.update()
        assert index.has_task("lost")
        services.logs.log_for(services.catalog.model.queue("/", "jobs"))._announce_role()
        await trio.sleep(1)
        await index.update()

        assert (False, True) == (index.has_task("lost"), index.has_task("waiting"))


@pytest.mark.drops("deleted", "changed")
async def test_a_deleted_queue_is_not_watched(autojump_clock):
    async with managed(1) as here, connect(here.cluster.url) as client, client.channel() as channel:
        services = here.parts[1].services
        queues = TaskQueues(services)
        await channel.declare_queue("idle")
        await channel.declare_queue("changed")
        uids = {services.catalog.model.queue("/", name).uid for name in ("idle", "changed")}
        await queues.list_all()
        assert uids <= services.directory.change_watches.keys()

        await channel.publish(b"", "changed")
        await channel.delete_queue("idle")
        await channel.delete_queue("changed")
        await queues.list_all()

        assert uids.isdisjoint(services.directory.change_watches)
