"""A task that emits its answer word by word, and the route that streams it to a browser."""

import asyncio
import os
from collections.abc import AsyncIterable
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException
from fastapi.sse import EventSourceResponse, ServerSentEvent

from leveret.tasks import App, AsyncResult, Task

BROKER_URL = os.environ.get("AMQP_URL", "amqp://guest:guest@127.0.0.1:5672/")

app = App("answers", broker=BROKER_URL, backend="rpc://")
api = FastAPI()


@app.task(bind=True)
async def answer(self: Task, question: str) -> None:
    for word in question.split():
        await asyncio.sleep(0.1)  # your model goes here
        self.emit(f"{word} ")


@api.post("/answers", status_code=202)
async def ask(question: str) -> str:
    return (await answer.send(question)).id


def find_answer(task_id: str) -> AsyncResult[None]:  # a plain def, because exists blocks
    result = answer.AsyncResult(task_id)
    if not result.exists():
        raise HTTPException(404, "this answer is unknown, or has expired")
    return result


@api.get("/answers/{task_id}", response_class=EventSourceResponse)
async def stream_answer(
    result: Annotated[AsyncResult[None], Depends(find_answer)],
    last_event_id: Annotated[int, Header()] = 0,
) -> AsyncIterable[ServerSentEvent]:
    try:
        async for entry in result.output(after=last_event_id):
            event = "again" if entry.is_new_attempt else "word"
            yield ServerSentEvent(event=event, data=entry.value or "", id=str(entry.position))
    except Exception:  # noqa: BLE001 - the task has failed, or its output has expired
        yield ServerSentEvent(event="end", data="FAILURE")
    else:
        yield ServerSentEvent(event="end", data="SUCCESS")
