"""The worker's option `--purge`."""


def test_purge_empties_only_the_workers_own_queues(celery_project, leveret_drops):
    leveret_drops.expect("purged", "a")
    celery_project.define("""
        from kombu import Queue
        app = Celery("proj", task_queues=[Queue(one, routing_key=one) for one in "abc"])
        job = app.task(name="job")(note)
    """)
    celery_project.call("for one in 'abc': job.apply_async([one], queue=one)")
    celery_project.start("worker", "-P", "solo", "-Q", "a,b", "-X", "b", "--purge")
    log = celery_project.folder / "0.log"
    celery_project.wait_until(lambda: "message deleted" in log.read_text())

    assert ["0", "1", "1"] == celery_project.call("""
        with app._transports.blocking.channel() as channel:
            print(*(channel.declare_queue(one, passive=True).message_count for one in "abc"))
    """)
    assert "1 message deleted" in log.read_text()
