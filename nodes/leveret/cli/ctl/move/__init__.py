"""`leveret ctl move_from_rabbitmq`, which moves a running RabbitMQ into this cluster.

The command only directs the move. The cluster stores its plan, and shovels move the messages. So
messages keep flowing if the command is interrupted, and the next run continues from there.
"""
