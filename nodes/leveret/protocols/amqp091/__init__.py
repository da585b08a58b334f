"""AMQP 0-9-1 on the broker's side: the handshake, the methods and their replies.

The frame parser and the method classes are in `leveret.amqp`, because the client uses them, too.
"""
