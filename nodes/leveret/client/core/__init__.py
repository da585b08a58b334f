"""The client's protocol logic without I/O, shared by the async and the blocking client.

The core keeps all state that survives a reconnect: channels and their pending calls, unconfirmed
publishes, consumers, batched acknowledgements, and the topology to redeclare. It uses no sockets,
clock or random numbers. Its caller moves the bytes:

- `core.start_handshake(login)` starts the handshake on a new transport.
- `core.receive(data)` processes input, which completes pending operations and buffers deliveries.
- `core.wire.take_output()` returns the bytes to send. `wake` is called when there is new output.
- `core.on_connection_lost(error)` reports that the transport is gone. In robust mode,
  `start_handshake` may follow.

Operations such as `channel.publish` return a `Future`, which completes later. The async and the
blocking client each have their own way to wait for it.

Each module in this list imports only earlier ones: `future`, `pending_calls`, `wire`,
`transaction`, `settlements`, `message`, `consumer`, `requests`, `window`, `topology`, `channel`,
`recovery`, `login`, `connection`.
"""
