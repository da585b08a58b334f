"""In which order clients are served that come faster than the node can serve them."""

from __future__ import annotations

import trio

from leveret.broker.connections.accept_loop import HANDSHAKES_PER_ITERATION_MAX, accept_connections


async def test_all_who_wait_are_taken_and_the_newest_begin_first() -> None:
    taken: list[int] = []
    begun: list[int] = []
    count = 10 * HANDSHAKES_PER_ITERATION_MAX
    listening = trio.socket.socket()
    await listening.bind(("127.0.0.1", 0))
    listening.listen(count)
    clients = [await trio.open_tcp_stream(*listening.getsockname()) for _ in range(count)]

    async with trio.open_nursery() as nursery:

        async def serve(client: trio.socket.SocketType, turn: trio.Event, number: int) -> None:
            with client:
                await turn.wait()
                begun.append(number)
                if len(begun) == count:
                    listening.close()

        def take(client: trio.socket.SocketType, _: object, turn: trio.Event) -> None:
            assert not begun
            taken.append(len(taken))
            nursery.start_soon(serve, client, turn, taken[-1])

        with trio.fail_after(30):
            await accept_connections(listening, take)
    for client in clients:
        await client.aclose()

    assert list(range(count)) == taken
    assert (
        min(begun[:HANDSHAKES_PER_ITERATION_MAX])
        >= count // 2
        > max(begun[-HANDSHAKES_PER_ITERATION_MAX:])
    )
