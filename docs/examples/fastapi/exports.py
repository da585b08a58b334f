"""A long task, and the routes for its progress bar and its cancel button."""

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import FileResponse
from fastapi.sse import EventSourceResponse

from leveret.tasks import App, AsyncResult, Task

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


def find_export(task_id: str) -> AsyncResult[None]:  # a plain def, because exists blocks
    result = export.AsyncResult(task_id)
    if not result.exists():
        raise HTTPException(404, "this export is unknown, or has expired")
    return result


@api.get("/exports/{task_id}", response_class=EventSourceResponse)
async def follow_export(
    result: Annotated[AsyncResult[None], Depends(find_export)],
) -> AsyncIterable[dict[str, object]]:
    async for update in result.follow():
        yield {
            "state": update.state,
            "current": update.current,
            "total": update.total,
            "is_final": update.is_final,
        }


@api.delete("/exports/{task_id}", status_code=202)
def cancel_export(task_id: str) -> None:  # a plain def, because revoke blocks
    find_export(task_id).revoke(terminate=True)
