"""AMQP 0-9-1: frames and methods, without any I/O.

`ServerConnection` and `ClientConnection` turn received bytes into events, and methods into bytes.
The caller does the socket I/O:

    events = connection.receive_data(received_bytes)      # never raises
    bytes_to_send = connection.send_method(channel, spec.QueueDeclareOk(…))

- `spec` has a class for every method; `definitions` has tables of frames, reply codes and
  properties.
- `fields` reads and writes field tables, and `content_header` the 14 message properties.
  `properties` has them as one object.
- `delivery` builds the frames that deliver stored messages to consumers.
- `errors` has the reply codes, their scopes and RabbitMQ's texts.

The hot path's event is `Publish`: it carries the route (exchange and routing-key shortstrs), the
content header and the body in their stored form, and decodes them only on demand.
"""

from leveret.amqp.delivery import (
    DeliverEncoder,
    Record,
    encode_get_ok,
    encode_record,
    encode_return,
    encode_route,
)
from leveret.amqp.errors import AmqpError, ProtocolError, ProtocolHeaderError
from leveret.amqp.events import (
    Ack,
    ChannelFailed,
    ConnectionFailed,
    ContentReceived,
    Delivery,
    Event,
    MethodReceived,
    Publish,
)
from leveret.amqp.frames import HEARTBEAT
from leveret.amqp.method import Method
from leveret.amqp.properties import Properties
from leveret.amqp.roles import ClientConnection, ServerConnection
from leveret.amqp.states import ChannelState, ConnectionState, Role

__all__ = [
    "HEARTBEAT",
    "Ack",
    "AmqpError",
    "ChannelFailed",
    "ChannelState",
    "ClientConnection",
    "ConnectionFailed",
    "ConnectionState",
    "ContentReceived",
    "DeliverEncoder",
    "Delivery",
    "Event",
    "Method",
    "MethodReceived",
    "Properties",
    "ProtocolError",
    "ProtocolHeaderError",
    "Publish",
    "Record",
    "Role",
    "ServerConnection",
    "encode_get_ok",
    "encode_record",
    "encode_return",
    "encode_route",
]
