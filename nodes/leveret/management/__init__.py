"""Everything that operators use: the operations, and the interfaces that offer them.

The HTTP API (`http`), the control socket, the commands of `leveret ctl` (`click_commands`) and
the management address of AMQP 1.0 are all built from the descriptions in `operations`.
"""
