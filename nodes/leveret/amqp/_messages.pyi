from leveret.amqp.events import Delivery, Event, Publish

def take_messages(
    data: bytes,
    at: int,
    events: list[Event],
    idle: set[int],
    content: type[Publish | Delivery] | None,
    payload_max: int,
    body_max: int,
    /,
) -> int: ...
def frame_delivery(
    out: list[bytes | memoryview],
    channel: int,
    consumer: bytes,
    delivery_tag: int,
    redelivered: bool,
    record: bytes | memoryview,
    frame_max: int,
    /,
) -> bool: ...
def summarize_records(
    records: list[bytes], markers: tuple[bytes, ...], /
) -> tuple[int, int, int, int, int]: ...
