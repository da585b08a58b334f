"""The shop's task and workflow. Run them with `leveret worker -A shop`."""

import os
from decimal import Decimal
from uuid import UUID

import asyncpg
from pydantic import BaseModel

from leveret.tasks import App
from leveret.tasks.workflows import Flow

BROKER_URL = os.environ.get("AMQP_URL", "amqp://guest:guest@127.0.0.1:5672/")
DATABASE_URL = os.environ.get("DATABASE_URL", "postgresql://127.0.0.1/shop")

app = App("shop", broker=BROKER_URL, backend="rpc://")
pool: asyncpg.Pool


class Order(BaseModel):
    """What a customer buys."""

    id: UUID
    price: Decimal
    quantity: int = 1


class Receipt(BaseModel):
    """What the customer has to pay."""

    order_id: UUID
    total: Decimal


@app.on_startup
async def open_pool() -> None:
    global pool  # noqa: PLW0603
    pool = await asyncpg.create_pool(DATABASE_URL)
    await pool.execute("CREATE TABLE IF NOT EXISTS orders (id uuid PRIMARY KEY, total numeric)")


@app.on_shutdown
async def close_pool() -> None:
    await pool.close()


@app.task(time_limit=30)
async def save_order(order: Order) -> Receipt:
    total = order.price * order.quantity
    # A task may run twice, so the second insert must do no harm.
    await pool.execute("INSERT INTO orders VALUES ($1, $2) ON CONFLICT DO NOTHING", order.id, total)
    return Receipt(order_id=order.id, total=total)


@app.workflow
async def ship(flow: Flow) -> str:
    is_paid = await flow.wait_for("paid", timeout=86_400)
    return "shipped" if is_paid else "cancelled"
