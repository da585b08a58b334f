"""The shop's web service. Run it with `uvicorn service:api`."""

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from uuid import UUID

from fastapi import FastAPI, HTTPException, Request
from pydantic import BaseModel
from shop import BROKER_URL, Order, Receipt, app, save_order, ship

from leveret.client import ClientError, Consumer, Message, connect
from leveret.tasks.exceptions import OperationalError
from leveret.tasks.workflows import RunEnded, UnknownRun

views: Counter[str] = Counter()


class View(BaseModel):
    """A customer has looked at a product."""

    product: str


async def count_view(view: View, _message: Message) -> None:
    views[view.product] += 1


@asynccontextmanager
async def lifespan(_api: FastAPI) -> AsyncGenerator[dict[str, object]]:
    async with (
        app.open(),
        connect(BROKER_URL) as connection,
        connection.channel() as channel,
        asyncio.TaskGroup() as background,
    ):
        await channel.declare_queue("views")
        consumer = Consumer(connection, "views", count_view, drain_s=1)
        consuming = background.create_task(consumer.run())
        yield {"channel": channel}
        consuming.cancel()


api = FastAPI(lifespan=lifespan)


@asynccontextmanager
async def broker_or_503() -> AsyncGenerator[None]:
    try:
        async with asyncio.timeout(0.8):
            yield
    except (TimeoutError, ClientError, OperationalError) as error:
        raise HTTPException(503, "the broker is unavailable", {"Retry-After": "1"}) from error


@api.post("/views", status_code=202)
async def publish_view(view: View, request: Request) -> None:
    async with broker_or_503():
        await request.state.channel.publish(view, "views")


@api.get("/views")
async def list_views() -> dict[str, int]:
    return views


@api.post("/orders")
async def place_order(order: Order) -> Receipt:
    async with broker_or_503():
        result = await save_order.send(order)
    try:
        return await asyncio.wait_for(result, 10)
    except TimeoutError:
        raise HTTPException(504, "no worker has saved the order yet") from None


@api.post("/orders/{order_id}/shipment", status_code=202)
async def start_shipment(order_id: UUID) -> None:
    async with broker_or_503():
        await ship.start_async(str(order_id))


@api.post("/orders/{order_id}/payment", status_code=202)
async def report_payment(order_id: UUID) -> None:
    try:
        async with broker_or_503():
            await ship.run(str(order_id)).signal_async("paid")
    except UnknownRun:
        raise HTTPException(404, "this order has no shipment") from None
    except RunEnded:
        raise HTTPException(409, "this order no longer waits for a payment") from None
