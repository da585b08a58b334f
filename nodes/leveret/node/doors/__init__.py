"""The ways in which operators reach a node, each built from the descriptions of the operations.

`socket` serves the control socket, `http` makes the routes of the HTTP API, and `cli` makes the
commands of `leveret ctl`. `calls` and `lists` read the requests and write the answers for `http`.
`amqp10` answers the requests that clients of AMQP 1.0 send to the address `/management`.
"""
