"""What somebody on call sees and mends with the page."""

from __future__ import annotations

from leveret.client import connect
from leveret.tasks import FailedCalls
from leveret.testing.tasks import worker
from tests.management.test_failed_calls import Mailer
from tests.support.browser import Visitor, needs_browser, visited

pytestmark = needs_browser


async def test_failed_calls_are_found_and_run_again(driver) -> None:
    def steps(visitor: Visitor) -> None:
        url = visitor.url.replace("//", "//guest:guest@")
        visitor.until(lambda: FailedCalls(url, newer_than="1h").count == 4, "four failures")
        assert 0 == FailedCalls(url, older_than=3600).count
        assert 1 == FailedCalls(url, error="ValueError").discard()
        visitor.log_in()
        visitor.see('Queue "celery" has 3 failed task calls.')
        visitor.click("Show the failed calls")
        visitor.see("ConnectionError: <b>down</b>")
        visitor.find("//summary[contains(., 'Show 3 of 3 calls')]").click()
        visitor.see("('<i>ann',)")
        mailer.is_down = False
        visitor.click("Run these again")
        visitor.see("3 failed calls will be sent again")
        visitor.fill(rate="2")
        visitor.click("Start")
        visitor.see("No failed calls are waiting")
        visitor.until(lambda: len(mailer.sent) == 3, "three mails")

    mailer = Mailer()
    async with visited(driver) as here, worker(mailer.app, here.broker.url):
        await mailer.send("<i>ann", "bob", "eve", "bad")
        await here.does(steps)


async def test_the_page_of_a_queue_leads_to_who_purged_it(driver) -> None:
    def steps(visitor: Visitor) -> None:
        visitor.log_in()
        visitor.see("Needs attention")
        visitor.go("/queues/%2F/<b>orders")
        visitor.click("Who purged or deleted this queue?")
        visitor.see("guest purge_queue queue=<b>orders 1", "//tbody")

    async with visited(driver) as here, connect(here.broker.url) as c, c.channel() as channel:
        await channel.declare_queue("<b>orders")
        await channel.publish(b"", "<b>orders")
        await channel.purge_queue("<b>orders")
        await here.does(steps)
