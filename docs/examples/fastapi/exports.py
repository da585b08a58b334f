"""A long task, and the routes for its progress bar and its cancel button."""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse

from leveret.tasks import App, Task

BROKER_URL = os.environ.get("AMQP_URL", "amqp://guest:guest@127.0.0.1:5672/")

app = App("exports", broker=BROKER_URL, backend="rpc://")


@app.task(bind=True)
async def export(self: Task, pages: int) -> None:
    for page in range(1, pages + 1):
        await asyncio.sleep(0.2)  # your work goes here
        self.progress(page, pages)


@asynccontextmanager
async def lifespan(_api: FastAPI) -> AsyncGenerator[None]:
    async with app.open():
        yield


api = FastAPI(lifespan=lifespan)


@api.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_suffix(".html"))


@api.post("/exports", status_code=202)
async def start_export(pages: int) -> str:
    return (await export.send(pages)).id


@api.get("/exports/{task_id}", response_class=EventSourceResponse)
async def follow_export(task_id: str) -> AsyncIterable[dict[str, object]]:
    async for update in export.AsyncResult(task_id).follow():
        yield {
            "state": update.state,
            "current": update.current,
            "total": update.total,
            "is_final": update.is_final,
        }


@api.delete("/exports/{task_id}", status_code=202)
def cancel_export(task_id: str) -> None:  # a plain def, because revoke blocks
    export.AsyncResult(task_id).revoke(terminate=True)
